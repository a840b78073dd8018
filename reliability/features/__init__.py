"""The parts of the workload that a history does not describe, each with its own checks.

PURE.

topics     topic reads and conditional appends
consumers  leases, offsets and dead letters
trims      deletion of old segments, manually and by retention
"""
