"""Fuzzing of the decoders."""
