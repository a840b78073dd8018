"""The `replog` command-line tool.

main             the table of commands
help             groups the commands and options in `--help`
commands         one module for each command, or for a few related ones
run              runs one node or a local cluster
output           common options, tables and exit codes
node_client      the Python client, wrapped for commands
webhook          delivers entries as Standard Webhooks
single_write     sends each webhook request with one write
directory_check  the offline check of data directories behind `replog verify`
proof_check      the check of proofs and exports behind `replog verify --key`
export_selection the entries that `replog export` includes, and those that it cannot
"""
