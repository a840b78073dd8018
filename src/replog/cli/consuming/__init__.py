"""The parts of `replog consume` and `replog consumers`.

consumer_check     tries a consumer's filters before it starts
existing_consumer  waits for a deleted consumer that a service must not create again
consumer_table     the table of consumers
blocking_entries   describes the entry that blocks a consumer, with what to do
failed_entries     describes failed and waiting entries, with what to do
deleted_entries    describes the unprocessed entries that a trim has deleted, with what to do
entry_actions      retries and dismisses failed entries
offset_changes     moves and deletes a consumer
"""
