"""The `replog` command-line tool.

main              the table of commands
help              groups the commands and options in `--help`
commands          one module for each command, or for a few related ones
run               runs one node or a local cluster
provisioning      the parts of `replog init`, `replog join` and `replog template`
output            common options, tables and exit codes
positions         parses times, and positions in the log
filters           the option `--where`, and the checks of search options
filter_mistakes   recognises the conditions that probably do not say what was meant
consumer_check    tries a consumer's filters before it starts
selection         the options that select entries, and the notes on an empty or trimmed selection
entry_printer     prints entries in each output format
entry_csv         the CSV of `replog get`
terminal          escapes control characters and masks credentials in all output
connection        declares `--url` and `--config` for all commands
command_line      formats suggested commands for a shell
node_client       the endpoints that the user gave, and the Python client wrapped for commands
node_reports      the types of the responses that only commands read
node_finder       reaches the other nodes of a cluster
node_health       fetches a node's health, and names its states
status_table      the table of nodes behind `replog status` and `replog top`
consumer_table    the table of consumers
wait_notices      explains which nodes a waiting append still needs
appending         the parts of `replog append`
importing         the parts of `replog import`
diagnostics       the checks behind `replog doctor`
metrics_port      the Prometheus endpoint of the mirror, the outbox relay and the backup
backup_job        one round of `replog backup`, and the loop of `--follow`
backup_location   opens a backup in a directory or in a bucket
backup_restore    the checks and the report that `replog restore` and `replog erase` share
backup_search     the output and the errors of `replog get --backup`
directory_check   the offline check of data directories and backups behind `replog verify`
proof_check       the check of proofs and exports behind `replog verify --key`
export_selection  the entries that `replog export` includes, and those that it cannot
curl              the token and CA options of suggested curl commands
origins           fetches the logs that a restored log came from
"""
