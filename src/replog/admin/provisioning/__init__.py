"""The parts of `replog init`, `replog join` and `replog template`.

cluster_secret   the file that `init` writes and `join` reads
instances        the directories and units of a second cluster on the same machine
node_files       a node's configuration file and secrets directory
running_cluster  keeps the secret of a single node from starting a second log
service          installs and starts the systemd unit `replog.service`
templates        the files of `deploy/`, adapted to this installation
"""
