"""Small modules that several packages share. They import nothing else of the project.

durations       the syntax of durations, such as `90s` and `7y`
text            checks and displays untrusted text
json_depth      the limit on the nesting of JSON, and its check
printing        tables, notes and progress lines
terminal        escapes control characters and masks credentials in all output
command_line    formats suggested commands for a shell
exit_codes      the exit codes of `replog`, and the errors that carry them
process         signal handling, and output that never blocks
service_status  the status that a service reports to systemd
observability   log formatters
extras          the command that installs a missing extra
platforms       the differences between Linux, macOS and Windows
version         the release of this source
"""
