"""`replog import`, which stages the records of files in an outbox for the relay to append.

job            stages the files, runs the relay, and says where a failed import stands; start here
log_history    which entries the log has kept through its recoveries
preview        collects what a dry run has found
plan           which files are new, already imported or changed
overlaps       reads the new files, and finds the records that the log already has
record_hashes  compares the hashes of files' records, in bounded memory
release_1      finds overlaps with the imports of release 1
state          the outbox and the list of imported files, in one SQLite database for each log
entries        detects a file's format, and turns its records into checked entries
source         a file or a pipe as text: gzip, encodings and the hash of its content
records        the batches in which records pass through the importer
json_records   reads JSON Lines, arrays and concatenated values
csv_records    reads CSV and TSV, and finds their delimiter and header
csv_rows       splits the text of a table into rows
table_edges    tells a table's records from the notes and totals around them
column_survey  finds out whether a column holds JSON, amounts or dates
columns        names the columns of a table, and encodes its rows
amounts        reads amounts such as 12,400.00
dates          reads dates such as 24/03/2026
months         the names of the months in several languages
sql_clients    recognises the layouts and escapes of psql, mysql, sqlite3 and sqlcmd
searchability  finds envelopes, and times that a range misses or misreads
json_amounts   finds the formatted amounts in JSON
fields         finds the fields of a record
topics         the template of `--topic`
timestamps     adds the `@timestamp` of `--time`
split_times    finds and joins a date and a clock in separate fields
time_columns   reads the times of a batch, and parses each day once
clocks         cuts the clock out of a time
times          reads the spellings and zones of times
options        the options that determine a file's entries
"""
