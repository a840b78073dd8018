"""Backups, and the restores and erasures that are made from them.

backup                extends a backup, in any store; the store in a directory
location              opens a backup in a directory or in a bucket
offsets               the consumer offsets in a backup
view                  reads a backup, or only the segments of a period
bucket                the objects in an S3 bucket
bucket_backup         the store and the view of a backup in a bucket
rewriter              re-encodes a backup as a new log
kept_cursors          the old cursors that stay valid in that log
erasure               erases entries during that rewrite
selection             finds the entries to erase by their content
erasure_source        locks, verifies and searches the log that an erasure copies
erasure_confirmation  refuses unsafe matches, and checks the code that confirms the others
erasure_archive       writes the copy, verifies it, and searches it for the text
restore               creates a new log from a backup
new_log               runs a restore for a command, with its checks and its progress
new_backup            writes that log's first backup, with the trimmed entries
verification          verifies a backup or a data directory, and compares two
source_check          runs that check on a location, and refuses a source with damage
range_reader          reads the verified batches of a range of ids and times, and finds its gaps
search                applies the filters of `replog get` to them
text_search           finds a text in any letter case and under escapes, for an erasure
traces                applies that search to stored lines, without their ids, times and hashes
file_search           applies it to directories and files, and names what it cannot search
"""
