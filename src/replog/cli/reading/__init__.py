"""The selection and the output of entries.

selection        the options that select entries, and the notes on an empty or trimmed selection
positions        parses times, and positions in the log
filters          the options `--where` and `--zone`, and the checks of search options
entry_printer    prints entries in each output format
entry_csv        the CSV of `replog get`
count_printer    prints the result of `replog count` in each output format
spreadsheet      the rules for the cells of all CSV
"""
