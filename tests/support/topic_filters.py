"""A short way to write the topic filters of test cases."""

from replog.query.topic_filter import TopicFilter


def as_filter(patterns):
    """Return the filter for one pattern or a tuple of patterns, or None for None."""
    if patterns is None:
        return None
    return (
        TopicFilter.parse(patterns) if isinstance(patterns, str) else TopicFilter.parse(*patterns)
    )
