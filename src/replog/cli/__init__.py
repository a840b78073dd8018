"""The `replog` command-line tool.

main             the table of commands
commands         one module for each command, or for a few related ones
run              runs one node or a local cluster
provisioning     the parts of `replog init`, `replog join` and `replog template`
services         the parts of `replog service`
appending        the parts of `replog append`
importing        the parts of `replog import`
diagnostics      the checks behind `replog doctor`
reading          the selection and the output of entries
consuming        the parts of `replog consume` and `replog consumers`
nodes            the connection to the nodes, and their reports
backups          the parts of the commands that write, check, search and restore backups
proofs           the parts of `replog export` and `replog verify --key`
argument_checks  the checks for empty arguments and mistaken destinations, for all commands
help             groups the commands and options in `--help`
output           common options, tables and exit codes
terminal         escapes control characters and masks credentials in all output
command_line     formats suggested commands for a shell
metrics_port     the Prometheus endpoint of the mirror, the outbox relay and the backup
"""
