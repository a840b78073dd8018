"""The parts of `replog append`.

line_reader    reads standard input as batches of messages
line_appender  appends those batches in order
interruptions  lets a batch finish after a stop signal
reporting      the results, retries and errors that the command prints
"""
