"""Copies committed entries continuously to a NATS JetStream stream.

copier     the copy loop; start here
jetstream  the target stream
"""
