"""The routes that append entries and report their replication.

route    `POST /logs`; start here
body     turns a request body into an `AppendRequest`
readers  the fast and the strict parser for JSON bodies
options  the write concern, timeout, idempotency key, condition and topic
acks     `GET /logs/{id}/acks`
"""
