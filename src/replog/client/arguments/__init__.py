"""Validate and convert the caller's arguments, before any request is sent.

values       messages, keys, names and search terms
models       the fields that Pydantic hides, and expired database rows
topics       the topic of an append, and the topic filter of a read
conditions   `expect` and `min_id`
checkpoints  the offsets that `after` gives
times        times, ages and time zones
urls         node URLs
query        the size limit of a query string, and how conditions are written in it
"""
