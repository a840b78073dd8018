"""The routes of the HTTP API.

append     `POST /logs`; `append_body`, `append_readers` and `append_options` parse the request
ingest     `POST /ingest/TOPIC`; the other `ingest_*` modules parse the body
acks       `GET /logs/{id}/acks`
read       `GET /logs`; the other `read_*` modules parse and describe the request
stream     `GET /logs/stream`, encoded by `stream_format`; `subscribers` and `topic_router` wake it
topics     `/topics`
consumers  `/consumers`
members    `/members`
cluster    `/cluster`
health     `/health`, the probes and the replication delay
metrics    `/metrics`
segments   `/segments`
trim       `/trim`
openapi    `/openapi.json`
pages      `/` and `/docs`
console    the web console
"""
