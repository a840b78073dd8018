"""The reads of a node's clients.

read_plan      chooses how a page or a subscriber finds its entries; start here
reads, topics  serve entries and topics to readers
search         serves reads that filter by author, text or JSON field
field_indexer  builds the field index in the background
completeness   tracks whether the node lacks entries that readers expect
"""
