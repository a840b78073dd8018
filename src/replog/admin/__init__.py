"""The administration of a cluster: querying and diagnosing its nodes, and installing services.

nodes         the client of a node's routes for administration, and the nodes' reports
consumers     what a consumer's record means, and which command helps it
diagnostics   the checks behind `replog doctor`
provisioning  the secrets, files and systemd unit of a node
services      runs backups, relays and consumers with systemd
"""
