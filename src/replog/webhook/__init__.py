"""The delivery of entries as webhooks.

headers       parses the headers that a user adds
sender        delivers entries as Standard Webhooks
single_write  sends each webhook request with one write
"""
