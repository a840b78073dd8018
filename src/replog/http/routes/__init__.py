"""The routes of the HTTP API, grouped by subject.

append          `POST /logs`, and the acknowledgements of an entry
read            reads, streams, topics, consumers and segments
ingest          `POST /ingest/TOPIC`
administration  the state and membership of the cluster, trimming, and the documentation pages
"""
