"""The state and the rules of a leader.

leader              the commit index, check quorum and leadership transfer
view                the interfaces between the leader and its collaborators
reads               the read index and leader checks
held_responses      final refusals, which wait for a leader check
progress            each follower's match index and send window (backpressure)
membership_changes  chooses the next membership
replication         the leader's side of a link: probing and streaming
disk_monitor        whether the leader's disk is bad enough for a transfer
append              an append from its request to its result
consumer_offsets    applies consumer commands, and decides when to store their changes
single_voter        the startup of a leader that is the only voter (a fixed master)
"""
