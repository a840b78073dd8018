"""The routes that append entries and report their replication.

route           `POST /logs`, which submits an append and responds; start here
request         parses an append: it decodes the body, then validates the result
decoding        turns a body into fields, with a fast and a strict JSON reader
validation      checks the fields, and builds an `AppendRequest`
options         the write concern, timeout, idempotency key, condition and topic
checkpoints     accepts a checkpoint as a condition, and refuses a cursor
rate_limit      limits the bytes per minute of each token with a topic prefix
schemas         describes the body in the OpenAPI document
forwarding      sends an append to the master, and retries it with an idempotency key
retries         decides after each attempt whether to respond, retry or give up
step_down       asks the next master about an append that was in progress when this one stepped down
acks            `GET /logs/{id}/acks`
append_request  a validated append
"""
