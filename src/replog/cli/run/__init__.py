"""The processes behind `replog serve` and `replog up`.

node_process  assembles one node and runs it until it stops
supervisor    starts and watches the processes of a local cluster
process       signal handling, and output that never blocks
"""
