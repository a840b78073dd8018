"""The routes of the HTTP API, grouped by subject.

append          `POST /logs`, and the acknowledgements of an entry
read            reads, streams, topics and segments
consumers       `/consumers`: offsets, leases and failed entries
ingest          `POST /ingest/TOPIC`
administration  the state and membership of the cluster, trimming, and the documentation pages
"""
