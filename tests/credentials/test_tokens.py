"""The tokens file: its rights, reloading, and `replog token`."""

import hashlib
import stat

import pytest

from replog.core.errors import ConfigurationError
from replog.credentials.tokens import Right, TokensFile, add_token, parse_tokens
from tests.cli.runner import invoke

SECRET = "an-orders-own-token"
ALL = frozenset(Right)


def parse(text):
    return parse_tokens(text.encode(), path="tokens")


@pytest.mark.parametrize(
    ("roles", "rights"),
    [
        ("read", {"read", "monitor"}),
        ("append", {"append", "monitor"}),
        ("read,append", {"read", "append", "monitor"}),
        ("monitor", {"monitor"}),
        ("admin", {"read", "append", "monitor", "admin"}),
        ("node", ALL),
    ],
)
def test_a_role_gives_rights_and_every_token_may_monitor(roles, rights):
    assert parse(f"orders {roles} {SECRET}").identify(SECRET).rights.keys() == rights


def test_read_and_append_rights_can_be_limited_to_topic_prefixes():
    holder = parse(f"shop append:order-,append:cart-,read {SECRET}").identify(SECRET)
    assert holder.name == "shop"
    assert holder.rights.keys() == {"read", "append", "monitor"}
    allowed = {
        topic: holder.allows(Right.APPEND, topic) for topic in ("order-1", "cart-", "other", None)
    }
    assert allowed == {"order-1": True, "cart-": True, "other": False, None: False}
    assert holder.allows(Right.READ, None)


def test_parser_accepts_bom_crlf_comments_and_hashed_tokens():
    digest = hashlib.sha256(SECRET.encode()).hexdigest()
    text = (
        "\ufeff# tokens\r\n\r\n  n1\tnode  first-node-token\r\nn2 node second-node-token\r\n"
        f"a read sha256:{digest}"
    )
    tokens = parse(text)
    assert tokens.node_token == "first-node-token"
    assert tokens.identify(SECRET).rights.keys() == {"read", "monitor"}
    assert tokens.identify("second-node-token").rights.keys() == ALL
    assert (
        tokens.identify("unknown").rights.keys()
        == tokens.identify(None).rights.keys()
        == frozenset()
    )
    assert parse(f"open\n{text[1:]}").identify(None).rights.keys() == ALL


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        (f"orders {SECRET}", "expected NAME ROLES SECRET"),
        (f"orders write {SECRET}", "the roles are read, append, consume, monitor, admin, node"),
        (f"orders read:* {SECRET}", "take a topic prefix"),
        (f"orders append: {SECRET}", "take a topic prefix"),
        (f"orders admin:order- {SECRET}", "take a topic prefix"),
        ("orders read secret-word", "fewer than 16 characters"),
        ("orders read sha256:secret", "64 lowercase hexadecimal digits"),
        (f"n1 node sha256:{'0' * 64}", "give the token and not its hash"),
    ],
)
def test_an_error_names_the_line_and_no_secret(line, fault):
    with pytest.raises(ConfigurationError, match=fault) as raised:
        parse(f"# tokens\n{line}\n")
    assert str(raised.value).startswith("tokens, line 2: ")
    assert line.rpartition(" ")[2] not in str(raised.value)


def test_reload_applies_new_tokens_and_ignores_an_invalid_file(tmp_path, caplog):
    path = tmp_path / "tokens"
    old = add_token(str(path), "orders", "append")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert old not in path.read_text(), "its hash is enough"
    file = TokensFile(str(path))
    assert not file.reload()
    new = add_token(str(path), "n1", "node")
    assert file.reload()
    assert file.tokens.node_token == new
    assert file.tokens.identify(old).rights.keys() == {"append", "monitor"}
    path.write_text(path.read_text() + "reports\n")
    for _ in range(2):
        assert not file.reload()
    path.unlink()
    assert not file.reload()
    assert file.tokens.identify(new).rights.keys() == ALL
    faults = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert [fault.partition(": ")[0] for fault in faults] == [f"{path}, line 3", str(path)]


def test_add_token_handles_a_file_without_a_final_newline(tmp_path):
    path = tmp_path / "tokens"
    path.write_text(f"orders append {SECRET}")
    token = add_token(str(path), "reports", "read")
    tokens = TokensFile(str(path)).tokens
    assert tokens.identify(SECRET).rights.keys()
    assert tokens.identify(token).rights.keys()


@pytest.mark.parametrize("arguments", [("create", "shop", "append"), ("revoke", "shop"), ("list",)])
def test_action_of_the_tokens_command_is_not_taken_for_a_file(tmp_path, monkeypatch, arguments):
    monkeypatch.chdir(tmp_path)
    result = invoke("token", *arguments)
    assert (result.exit_code, result.stdout, list(tmp_path.iterdir())) == (2, "", [])
    assert f"replog tokens {arguments[0]}" in result.stderr


def test_reload_removes_a_token_when_the_file_returns_to_its_first_content(tmp_path):
    path = tmp_path / "tokens"
    path.write_text(first := f"orders append {SECRET}")
    file = TokensFile(str(path))
    added = add_token(str(path), "guest", "read")
    assert file.reload()
    path.write_text(first)
    assert file.reload()
    assert not file.tokens.identify(added).rights
