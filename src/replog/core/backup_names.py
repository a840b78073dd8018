"""The names of the consumers that track backups."""

BACKUP_CONSUMER_PREFIX = "backup:"
"""Starts the name of a consumer whose offset is the last entry that a backup holds."""


def tracks_backup(name: str) -> bool:
    """Return whether the consumer `name` belongs to a backup, for which retention always waits."""
    return name.startswith(BACKUP_CONSUMER_PREFIX)
