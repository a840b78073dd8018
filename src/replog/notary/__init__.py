"""The notary, a process beside the nodes that signs the log so that tampering can be detected.

Its directory is a transparency log that follows the specifications of c2sp.org.

notary       follows the log and signs checkpoints; start here
merkle       the Merkle tree (RFC 6962), stored in tiles
signing      signed notes with Ed25519
checkpoints  the checkpoint format
proofs       inclusion proofs and exports
witness      asks witnesses to cosign checkpoints
server       serves the notary's directory over HTTP
verify       the standalone verifier that is copied into every export
"""
