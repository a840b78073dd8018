"""The interactive failover lesson of `replog up --lab`, which runs on a real local cluster.

scenes           the scripted scenes; start here
player           steps through a scene
cluster_control  kills nodes, partitions the network and appends entries
recording        turns observations of the nodes into frames
server           serves the lesson's page
"""
