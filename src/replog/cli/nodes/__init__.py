"""The connection to the nodes, and their reports.

connection    declares `--url` and `--config` for all commands
node_client   the endpoints that the user gave, and the Python client wrapped for commands
node_finder   reaches the other nodes of a cluster
node_reports  the types of the responses that only commands read
node_health   fetches a node's health, and names its states
status_table  the table of nodes behind `replog status` and `replog top`
retention_summary  the line that states the retention in effect
readiness     waits until nodes have caught up and vote
wait_reporter  prints at intervals what a command is waiting for
wait_notices  explains which nodes a waiting append still needs
origins       fetches the logs that a restored log came from
token_requests  the requests that list, create and revoke tokens
curl          the token and CA options of suggested curl commands
"""
