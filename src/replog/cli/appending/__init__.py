"""The parts of `replog append`.

line_reader    reads standard input as batches of messages
line_appender  appends those batches in order
reporting      the results, retries and errors that the command prints
"""
