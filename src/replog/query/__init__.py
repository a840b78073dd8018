"""The language of filters, conditions and counts. It is pure, and knows no stored format.

condition_parser  parses the conditions of `where`; start here
operators         the operators of `where`
field_conditions  the values that meet each condition
json_matching     matches text and fields in a JSON message, however it is escaped
numbers           parses numbers exactly
instants          parses and compares ISO times and Unix times
zones             the offsets of time zones, by their names
words             splits the value of the parameter `words`
topic_filter      selects entries by topic names and prefixes
field_values      finds the values at a few paths in many messages
groups            the groups of a count: values, topics, authors and intervals
sums              adds up the numbers in a field exactly
tallies           adds up the counts and sums of groups, within limits
column_filters    tests the values of many entries for a condition
"""
