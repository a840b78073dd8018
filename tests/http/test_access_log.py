"""The limit on the records of invalid tokens."""

from replog.credentials.tokens import TokensFile, add_token
from replog.http.access_log import REFUSED_ADDRESSES_MAX, AccessLog
from replog.http.auth import Access
from replog.http.request_parser import parse_head
from tests.http.raw import request_bytes


def test_refusals_from_many_addresses_are_counted_until_the_interval_ends(tmp_path, caplog):
    add_token(file := str(tmp_path / "tokens"), "ann", "read")
    access_log = AccessLog(Access(TokensFile(file)))
    head = parse_head(request_bytes("GET", "/logs", None, {"Authorization": "Bearer wrong"}))

    for _ in range(2):
        caplog.clear()
        for number in range(REFUSED_ADDRESSES_MAX + 7):
            access_log.finish(access_log.begin(head), head, (f"2001:db8::{number}", 1), 401)
        access_log.end_interval()

        *first_refusals, rest = caplog.records
        assert len(first_refusals) == REFUSED_ADDRESSES_MAX
        assert (rest.event, rest.address, rest.count) == ("refusals", None, 7)
