"""The delivery of entries as webhooks.

excerpts      turns the response that refused an entry into one line without secrets
headers       parses the headers that a user adds
sender        delivers entries as Standard Webhooks
single_write  sends each webhook request with one write
"""
