"""The client of a node's routes for administration, and the nodes' reports.

node_client     the endpoints that the user gave, and the Python client wrapped for commands
node_finder     reaches the other nodes of a cluster
node_reports    the types of the responses that only commands read
health_report   the type of a node's health
node_health     fetches a node's health, and names its states
origins         fetches the logs that a restored log came from
history_reader  asks which entries the log has kept, for an import
token_requests  the requests that list, create and revoke tokens
curl            the token and CA options of suggested curl commands
"""
