"""A node's settings.

settings     the definition of each setting; start here
loading      reads and validates the flags, the environment and the file
parsers      the syntax of numbers, sizes, durations and other values
addresses    the URLs and host names of nodes
paths        checks of the directories that users name
differences  compares settings with the defaults, and with those of other nodes
"""
