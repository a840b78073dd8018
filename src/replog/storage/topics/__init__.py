"""The index from topics to entry ids.

topic_index  the SQLite index of topics
topic_table  that index's table of topics, with checksums
piece_table  that index's entry ids, with checksums
pacing       the pauses of that index's background work
"""
