"""The notary, a process beside the nodes that signs the log so that tampering can be detected.

Its directory is a transparency log that follows the specifications of c2sp.org.

notary       follows the log and decides what to sign; start here
service      the signing loop, the witnesses and the metrics
store        the key and the checkpoints on disk
directory    the layout of the directory, and durable writes
rebuild      rebuilds lost or damaged tiles from the log
erasures     the operator's consent to erased entries
merkle       the Merkle tree (RFC 6962), stored in tiles
signing      signed notes with Ed25519
checkpoints  the checkpoint format
witness      asks a witness to cosign a checkpoint
server       serves the public files over HTTP
proofs       inclusion proofs
export       exports for auditors
verify       the standalone verifier that is copied into every export
errors       tampering, and the failures that are not tampering
"""
