"""The route that stores what log shippers and webhook senders send.

route      `POST /ingest/TOPIC`; start here
body       turns a request body into batches of messages
json_text  splits JSON text into values without decoding them
otlp       converts OTLP log records
"""
