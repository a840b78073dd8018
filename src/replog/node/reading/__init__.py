"""The reads of a node's clients.

read_plan      chooses how a page or a subscriber finds its entries; start here
reads, topics  serve entries and topics to readers
search         serves reads that filter by author, text or JSON field
search_steps   chooses between the indexes and a scan for each step of a search
counts         counts entries block by block, and caches each block's tally
block_plan     chooses between columns and a search for each block of a count
block_count    selects the entries of one block, and adds them to its tally
block_columns  fills the columns of one block from the cache or from the log
columns        remembers one value for each entry of a block
count_steps    reads the messages and the metadata that a count needs
count_cache    holds all that a node remembers from counts
field_indexer  builds the field index in the background
completeness   tracks whether the node lacks entries that readers expect
"""
