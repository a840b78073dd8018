"""Checks a recorded history of requests, responses and faults against the log's guarantees.

PURE: the package does no I/O.

checker           runs all checks; start here
records, parser   the record types of a history, and their parser
findings          the kinds of anomaly
appends           groups each append with its retries
reference_log     reconstructs the log from what clients observed
disk_losses       determines when a disk lost data
check_appends     acknowledged appends are stored exactly once
check_reads       reads return growing prefixes of the log
check_durability  enough disks hold each entry
check_liveness    service resumes after faults
"""
