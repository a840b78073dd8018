"""Searches that find nothing, with the hints that the console must give."""

from typing import NamedTuple
from urllib.parse import parse_qsl


class EmptySearch(NamedTuple):
    """`typed` and `suggested` are query strings, and `cause` is a part of the explanation."""

    typed: str
    cause: str
    suggested: str = ""

    @property
    def typed_filters(self):
        return parse_qsl(self.typed)

    @property
    def suggested_filters(self):
        return parse_qsl(self.suggested)


EMPTY_SEARCHES = [
    EmptySearch("where=by=billing", "JSON field", "by=billing"),
    EmptySearch("where=Author=='billing'", "JSON field", "by=billing"),
    EmptySearch("where=topic=order-*", "JSON field", "topic=order-*"),
    EmptySearch("where=message=paid", "JSON field", "contains=paid"),
    EmptySearch("where=where=user.id=42", "JSON field", "where=user.id=42"),
    EmptySearch("where=by=a&where=topic=b&where=n=1", "JSON field", "by=a&topic=b&where=n=1"),
    EmptySearch("by=shop&where=by=billing", "JSON field"),
    EmptySearch("where=since=2000-01-01T00:00:00Z", "JSON field", "since=2000-01-01T00:00:00Z"),
    EmptySearch("where=since=yesterday", "JSON field"),
    EmptySearch("where=topic=*-17", "JSON field"),
    EmptySearch("where=field=status", "JSON field"),
    EmptySearch("where=action=login AND user.id=42", "AND", "where=action=login&where=user.id=42"),
    EmptySearch("where=name=Tom and Jerry and by=shop", "AND", "where=name=Tom and Jerry&by=shop"),
    EmptySearch("where=a=1 %26%26 b=2 %26%26 c=3", "AND", "where=a=1&where=b=2&where=c=3"),
    EmptySearch("where=a=1 AND&where=b=2", "AND", "where=a=1&where=b=2"),
    EmptySearch("where=a=1 AND b!=2", "AND", "where=a=1&where=b!=2"),
    EmptySearch("where=paid AND b=2", "AND"),
    EmptySearch(
        "where=status=404&where=status=500", "several values", "where=status|=404&where=status|=500"
    ),
    EmptySearch("where=status=404 AND status=500", "AND", "where=status=404&where=status=500"),
    EmptySearch("where=status=404&where=status=404", "whole path"),
    EmptySearch("contains=where:items[0]=A", "text"),
    EmptySearch("contains=.status=500", "JSON field"),
    EmptySearch("contains=@timestamp=1", "JSON field", "where=@timestamp=1"),
    EmptySearch("contains=by:billing", "text", "by=billing"),
    EmptySearch("contains=user.id=42", "JSON field", "where=user.id=42"),
    EmptySearch("where=action=invoice.*", "wildcard", "where=action^=invoice."),
    EmptySearch("where=action=%25refund%25", "wildcard", "contains=refund"),
    EmptySearch("where=user.email=*", "wildcard", "where=user.email^="),
    EmptySearch("contains=card&where=action=*.paid", "wildcard"),
    EmptySearch("where=status=>400", "part of the value", "where=status>=400"),
    EmptySearch("where=a=1%26b=2", "comma", "where=a=1&where=b=2"),
    EmptySearch("where=a=1,b=2", "comma", "where=a=1&where=b=2"),
    EmptySearch("where=type=a,b,a", "one value", "where=type|=a&where=type|=b"),
    EmptySearch("where=type|=a|b", "one value", "where=type|=a&where=type|=b"),
    EmptySearch("where=type=['a', 'b']", "one value", "where=type|=a&where=type|=b"),
    EmptySearch("where=type=a OR b", "one value", "where=type|=a&where=type|=b"),
    EmptySearch("where=type=“a”", "quotes", "where=type=a"),
    EmptySearch(
        "where=paid=True&where=note=None", "JSON writes", "where=paid=true&where=note=null"
    ),
    EmptySearch("where=time=2026-02-01", "times of that day", "where=time^=2026-02-01"),
    EmptySearch("where=n>10&where=n<9", "above its upper bound"),
    EmptySearch("where=at>=2026-03-01&where=at<2026-02-01", "above its upper bound"),
    EmptySearch("where=@timestamp>=2026-02-01", "replog import --time"),
    EmptySearch("where=day>2026", "only numbers"),
    EmptySearch("contains=refund*", "wildcard", "contains=refund"),
    EmptySearch("contains=*", "wildcard"),
    EmptySearch("by=bill*", "wildcard"),
    EmptySearch("contains='card declined'", "quotes", "contains=card declined"),
    EmptySearch("contains=12:30 paid", "phrase", "words=12:30 paid"),
    EmptySearch("contains=declined card", "phrase", "words=declined card"),
    EmptySearch("words=declined card", "every word"),
    EmptySearch("words=user1* refund", "wildcard", "words=user1 refund"),
    EmptySearch("words=“card declined”", "quotes", "contains=card declined"),
    EmptySearch("by=shop&where=action=Refund", "letter case", "by=shop&contains=Refund"),
    EmptySearch("where=id=4242", "whole path"),
    EmptySearch("by=Billing", "letter case", "by=billing"),
    EmptySearch("topic=Order-17", "letter case", "topic=order-17"),
]
