"""The options that name the nodes, and what the commands print about those nodes.

connection         declares `--url` and `--config` for all commands
status_table       the table of nodes behind `replog status` and `replog top`
retention_summary  the line that states the retention in effect
readiness          waits until nodes have caught up and vote
wait_reporter      prints at intervals what a command is waiting for
wait_notices       explains which nodes a waiting append still needs
"""
