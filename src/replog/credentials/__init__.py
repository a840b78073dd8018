"""The files in a node's secrets directory, which outlive its data directory.

files          the names of the files, and how a secret is written
authority      the cluster's certificate authority, which issues each node's certificate
shared_tokens  the tokens that are created and revoked for the whole cluster
"""
