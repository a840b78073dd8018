"""The parts of `replog import` that talk to the cluster and to the user.

job          stages the files, runs the relay, and says where a failed import stands
log_history  which entries the log has kept through its recoveries
reporting    the progress line, the output of `--dry-run`, and the suggested search
"""
