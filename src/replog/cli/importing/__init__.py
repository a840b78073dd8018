"""What `replog import` prints. `replog.tools.importer` does the work.

reporting  the progress line, the results, and the suggested search
errors     the message and the exit code after a failure or a stop signal
"""
