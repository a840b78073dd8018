"""The reads of a node's clients.

read_plan      chooses how a page or a subscriber finds its entries; start here
reads, topics  serve entries and topics to readers
search         serves reads that filter by author, text or JSON field
search_steps   chooses between the indexes and a scan for each step of a search
counts         counts entries block by block, and caches each block's tally
count_steps    reads the entries of a count, and puts them into groups
field_indexer  builds the field index in the background
completeness   tracks whether the node lacks entries that readers expect
"""
