"""Fault-injection harnesses for the guarantees P1-P10, and the program that runs them."""
