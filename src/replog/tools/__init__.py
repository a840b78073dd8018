"""The programs that run beside the nodes.

backup           backups, and the restores and erasures that are made from them
importer         imports files of events
outbox           relays rows from an outbox table to the log
webhook          delivers entries as webhooks
notary           signed checkpoints and proofs for audits
mirror           copies the log to NATS JetStream
verified_reader  reads committed entries and checks their hashes, for the notary and the mirror
lesson           the interactive failover lesson
history          checks a recorded history against the guarantees
"""
