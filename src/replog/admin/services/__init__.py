"""`replog service`, which runs backups, relays and consumers with systemd.

actions           the steps of `add`, `rotate`, `remove` and `list`
change            applies a change to files and units, and undoes it after a failure
environment_file  reads and changes a service's variables, with systemd's quoting
layout            the kinds of service, and the names of their units and files
package           the work on units that the Debian package does during an upgrade
plan              turns a command line into a service's settings
systemd           tries, starts and inspects a service
token             chooses the cluster, and creates, keeps or revokes a service's token
upgrade           replaces the installed units with those of this release
"""
