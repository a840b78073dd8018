"""The `replog` command-line tool. A command parses its arguments, calls other packages, and prints.

main             the table of commands
commands         one module for each command, or for a few related ones
appending        the parts of `replog append`
importing        the parts of `replog import`
reading          the selection and the output of entries
consuming        the parts of `replog consume` and `replog consumers`
nodes            the options that name the nodes, and what the commands print about those nodes
backups          the parts of the commands that write, check, search and restore backups
proofs           the parts of `replog export` and `replog verify --key`
argument_checks  the checks for empty arguments and mistaken destinations, for all commands
help             groups the commands and options in `--help`
output           the options that several commands share, and the output formats
metrics_port     the Prometheus endpoint of the mirror, the outbox relay and the backup
"""
