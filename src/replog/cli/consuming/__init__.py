"""The parts of `replog consume` and `replog consumers`.

consumer_check     tries a consumer's filters before it starts
existing_consumer  waits for a deleted consumer that a service must not create again
consumer_table     the table of consumers
deleted_entries    asks a node which entries a trim has deleted
entry_actions      retries and dismisses failed entries
offset_changes     moves and deletes a consumer
"""
