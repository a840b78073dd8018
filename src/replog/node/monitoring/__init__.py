"""What a node reports about itself and its cluster.

status              the models of health, acknowledgement and event responses
health              derives health and readiness from the core's state
roster              lists the nodes of the cluster, each under a distinct URL
host_monitor        detects a hung disk and the open-file limit
disk_usage          the size of the log, and the free space on its disk
retention_text      the retention settings in words
timeline            recent events and latencies
append_trace        logs occasional appends and their acknowledgements
entry_trace         debug logging for each entry
lasting_conditions  logs a condition as a warning only if it lasts
"""
