"""The parts of `replog consume` and `replog consumers`.

consumer_check     tries a consumer's filters before it starts
existing_consumer  waits for a deleted consumer that a service must not create again
consumer_table     the table of consumers
consumer_state     tells whether a consumer runs, and what blocks it
failed_entries     describes failed and waiting entries
deleted_entries    asks a node which entries a trim has deleted
remedies           chooses the command that helps a consumer next
entry_actions      retries and dismisses failed entries
offset_changes     moves and deletes a consumer
"""
