"""The routes that read the log.

route          `GET /logs` and `GET /logs/{id}`; start here
request        parses the path, query and headers of a read
openapi        describes the reads in the OpenAPI document
counts         `GET /logs/counts`
count_response the body of its response
stream         `GET /logs/stream`
stream_format  Server-Sent Events and NDJSON
subscribers    serves streams and long polls as entries become visible
slots          shares the limit on streams and long polls between token names
topic_router   wakes the subscribers whose topic filter matches
topics         `/topics`
segments       `/segments`
origins        `/origins`
"""
