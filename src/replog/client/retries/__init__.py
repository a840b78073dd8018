"""Decide which node gets a request, and what follows when the request fails.

retry             the retry loops, and whether an append is in doubt; start here
responses         decides whether a response is final or should be retried
backoff           the pauses between retries, and when to give up
node_pool         the known nodes, and which one to try first
lost_nodes        tells a node that hangs from one that is slow
acknowledgements  checks that acknowledgements belong to the append that the caller means
"""
