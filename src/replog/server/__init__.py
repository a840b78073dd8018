"""The processes behind `replog serve` and `replog up`.

node_process      assembles one node and runs it until it stops
node_credentials  loads a node's tokens and certificate, and keeps them current
memory            tunes the garbage collector and the allocator of a node
defaults          where a local cluster runs unless the user chooses otherwise
cluster_plan      the ports, directories and options of a local cluster's nodes
data_directories  inspects and deletes what an earlier local cluster left
supervisor        starts and watches the processes of a local cluster
"""
