"""The route that stores what log shippers and webhook senders send.

route           `POST /ingest/TOPIC`; start here
options         the parameters `split`, `header` and `dedupe`
body            turns a request body into batches of messages
charsets        converts a body from its declared charset to UTF-8
splitting       finds the array that `split` names
step_budget     bounds the work of splitting a body and of protecting `_headers`
truncation      replaces an oversized record with a placeholder that keeps its small fields
event_headers   stores the headers of a CloudEvent or a webhook with its body
otlp            converts OTLP log records
otlp_responses  encodes OTLP's responses
refusals        counts refused requests for the metrics
"""
