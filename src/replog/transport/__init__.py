"""Connections between nodes.

link        an ordered stream of messages to one peer, with throttling; start here
connection  a TCP connection that carries frames
codec       encodes messages as frames, and decodes them
dialer      connects, and reconnects with backoff
partitions  simulated network partitions for the lesson
"""
