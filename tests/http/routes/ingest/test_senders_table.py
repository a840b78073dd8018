"""Each row of the guide's table of senders works for a request in that sender's format.

The requests are written after the senders' documentation. `tests/processes/test_ingest_senders.py`
runs real senders.
"""

import gzip
import json
import re
from dataclasses import dataclass, field
from unittest.mock import patch

import pytest

from replog.http.routes.ingest.body import parse_batches
from replog.query.condition_parser import parse_conditions
from replog.query.json_matching import has_fields
from tests.project.source import ROOT

TIME, UNIX_TIME = "2026-03-04T05:06:07Z", 1772600767
REPOSITORY = {"repository": {"full_name": "shop/api"}}


@dataclass
class Request:
    body: object
    headers: dict = field(default_factory=dict)
    suffix: str = ""
    count: int = 1


def read_table():
    """Return the cells of each row by the name of its sender."""
    section = (ROOT / "docs/guides/ingest.md").read_text().split("\n## Senders\n")[1]
    lines = re.findall(r"^\| (.*)\|$", section.split("\n## ")[0], re.MULTILINE)
    columns, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    return {
        re.sub(r"\[(.*)\]\(.*\)", r"\1", row[0]): dict(zip(columns, row, strict=True))
        for row in rows
    }


TABLE = read_table()
GITHUB = Request(
    {"ref": "main", "sender": {"login": "ann"}, **REPOSITORY},
    {"X-GitHub-Event": "delete", "X-GitHub-Delivery": "1"},
)
REQUESTS = {
    "Kubernetes": Request(
        {"kind": "EventList", "apiVersion": "audit.k8s.io/v1", "items": 2 * [
            {"verb": "delete", "user": {"username": "ann"}, "stageTimestamp": TIME,
             "objectRef": {"resource": "secrets", "name": "db"}}]},
        count=2,
    ),
    "OpenTelemetry": Request(
        {"resourceLogs": [{
            "resource": {"attributes": [{"key": "service.name", "value": {"stringValue": "shop"}}]},
            "scopeLogs": [{"logRecords": [
                {"timeUnixNano": f"{UNIX_TIME}000000000", "body": {"stringValue": "paid"}}]}]}]},
        suffix="/v1/logs",
    ),
    "syslog-ng": Request({"HOST": "web1", "PROGRAM": "shop", "MESSAGE": "paid", "ISODATE": TIME}),
    "Alertmanager": Request(
        {"alerts": 2 * [{"status": "firing", "labels": {"alertname": "Down"}, "startsAt": TIME}]},
        count=2,
    ),
    "winston": Request({"level": "info", "message": "paid"}),
    "Gitea": GITHUB,
    "MinIO audit log": Request(
        {"time": TIME, "accessKey": "ann",
         "api": {"name": "DeleteObject", "bucket": "invoices", "object": "17.pdf"}},
    ),
    "MinIO bucket notifications": Request(
        {"EventName": "s3:ObjectRemoved:Delete", "Key": "invoices/17.pdf",
         "Records": [{"eventTime": TIME, "userIdentity": {"principalId": "ann"}}]},
    ),
    "Docker registry": Request(
        {"events": 2 * [{"timestamp": TIME, "action": "push", "actor": {"name": "ann"},
                         "target": {"repository": "shop"}}]},
        {"Content-Type": "application/vnd.docker.distribution.events.v1+json"},
        count=2,
    ),
    "GitHub": GITHUB,
    "GitLab audit events": Request(
        {"author_name": "ann", "event_type": "project_deleted", "entity_path": "shop/api",
         "created_at": TIME},
        {"Content-Type": "application/x-www-form-urlencoded"},
    ),
    "Bitbucket Cloud": Request(
        {"actor": {"display_name": "ann"}, **REPOSITORY},
        {"X-Event-Key": "repo:push", "X-Request-UUID": "1"},
    ),
    "Amazon SNS": Request(
        {"Type": "Notification", "TopicArn": "arn:aws:sns:eu-west-1:1:audit", "Subject": "deleted",
         "Message": "db", "Timestamp": TIME},
        {"Content-Type": "text/plain; charset=UTF-8", "x-amz-sns-message-id": "1"},
    ),
    "Auth0 log streams": Request(
        2 * [{"log_id": "1", "data": {"date": TIME, "type": "s", "user_name": "ann"}}], count=2
    ),
    "Cloudflare Logpush, audit logs": Request(
        {"ActorEmail": "ann@example.com", "ActionType": "delete", "ResourceType": "zone",
         "When": UNIX_TIME * 10**9},
        {"Content-Encoding": "gzip"},
    ),
    "Shopify": Request(
        {"id": 17, "updated_at": TIME},
        {"X-Shopify-Topic": "orders/cancelled", "X-Shopify-Shop-Domain": "shop.example",
         "X-Shopify-Webhook-Id": "1"},
    ),
    "Stripe": Request(
        {"type": "charge.refunded", "created": UNIX_TIME, "data": {"object": {"id": "ch_1"}}}
    ),
    "Svix": Request({"order": 17}, {"svix-id": "1", "svix-timestamp": str(UNIX_TIME)}),
    "CloudEvents": Request(
        {},
        {"ce-specversion": "1.0", "ce-id": "1", "ce-source": "/shop", "ce-type": "paid",
         "ce-subject": "17", "ce-time": TIME},
    ),
}  # fmt: skip


def test_every_row_has_a_request_and_a_status():
    assert TABLE.keys() == REQUESTS.keys()
    assert {row["Status"].split()[0] for row in TABLE.values()} == {"Run", "Documented"}


@pytest.mark.parametrize("sender", REQUESTS)
def test_options_give_one_entry_per_event_which_the_listed_fields_find(master, sender):
    row, request = TABLE[sender], REQUESTS[sender]
    body = json.dumps(request.body, indent=2).encode()
    if "Content-Encoding" in request.headers:
        body = gzip.compress(body)
    target = f"/ingest/t{request.suffix}?{row['Options'].strip('`')}"
    headers = {"Content-Type": "application/json"} | request.headers
    with patch("replog.http.routes.ingest.route.parse_batches", wraps=parse_batches) as parse:
        assert master.request("POST", target, body, headers).status == 200

    texts = [f"{path}^=" for path in re.findall("`(.*?)`", row["Who"] + row["What"])]
    for path in re.findall("`(.*?)`", row["When"]):
        texts += [f"{path}>=2026-03-04", f"{path}<2026-03-05"]
    conditions = parse_conditions(texts)
    messages = [json.loads(line)["message"] for line in master.node.lines]
    assert conditions
    assert [has_fields(message, conditions) for message in messages] == [True] * request.count
    if "dedupe" in row["Options"]:
        [batch] = parse_batches(*parse.call_args.args)
        assert batch.key is not None
