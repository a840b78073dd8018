"""Times each feature beside a baseline: `make bench-survey`, or `python -m benchmarks.survey`.

baselines  the baselines that are Python programs
clients    the programs that use replog's Python API
features   what is timed, and the result that each command must give
inputs     the events, and the files that hold them
receiver   accepts and counts webhooks
results    runs a feature in pairs with its baseline, and formats the table
workspace  a node with the events, on which commands are timed
"""
