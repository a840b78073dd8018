"""Compares this log with alternative systems (`make bench-peers`)."""
