"""The parts of `replog consume` and `replog consumers`.

consumer_check  tries a consumer's filters before it starts
consumer_table  the table of consumers
failed_entries  describes failed and waiting entries, with what to do
"""
