"""The checks behind `replog doctor`.

probing         finds the nodes of a cluster and queries them
diagnosis       finds the problems in their reports, and gives advice
delivery        does the same for consumers and backups
setup           tests URLs, certificates, tokens and settings
log_comparison  finds the first entry at which two logs differ
"""
