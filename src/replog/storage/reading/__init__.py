"""Reads of an open log.

reader, lookup    read entries; find a batch by id or by time
metadata_reader   reads entries by id, with their metadata
small_batches     adds that metadata to many consecutive batches at once
idempotency_keys  the keys stored in batch trailers
consumers         stored consumer offsets
origins           the logs that a restored log came from
substring         a fast search for bytes that a buffer rarely contains
cache             a cache that is bounded by size
"""
