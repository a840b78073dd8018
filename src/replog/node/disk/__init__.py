"""The data directory, and the writes and reads that the core asks for.

directory    opens and locks the data directory
disk_jobs    performs the core's writes, without threads or clocks
read_jobs    performs the core's reads of the log, likewise
disk_worker  the thread that runs the disk jobs
"""
