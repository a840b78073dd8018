"""The database URLs that applications already have."""

import pytest

from replog.tools.outbox.postgres_url import parse_postgres_url
from replog.tools.outbox.sqlite import parse_sqlite_url
from tests.cli.runner import invoke


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("sqlite:app.db", "app.db"),
        ("sqlite:what?.db", "what?.db"),
        ("sqlite:///app.db?timeout=30&check_same_thread=false", "app.db"),
        ("sqlite+aiosqlite:////srv/app.db", "/srv/app.db"),
        ("sqlite:///file:my%20app.db?mode=rw&uri=true", "my app.db"),
        ("file:./app.db?connection_limit=1", "app.db"),
        ("file:///srv/app.db", "/srv/app.db"),
    ],
)
def test_sqlite_url_names_the_file_of_the_application(tmp_path, monkeypatch, url, path):
    monkeypatch.chdir(tmp_path)
    assert parse_sqlite_url(url) == tmp_path / path


@pytest.mark.parametrize(("text", "name"), [("a%20b", "a b"), ("a%20b", "a%20b"), ("a?b=c",) * 2])
def test_ambiguous_sqlite_path_names_the_file_that_exists(tmp_path, text, name):
    (tmp_path / name).touch()
    assert parse_sqlite_url(f"sqlite:{tmp_path}/{text}") == tmp_path / name


@pytest.mark.parametrize(
    "url", ["sqlite://", "sqlite:///:memory:", "sqlite://app.db", "file:app?mode=memory"]
)
def test_sqlite_url_without_a_file_is_refused(url):
    with pytest.raises(ValueError, match="path of a file"):
        parse_sqlite_url(url)


@pytest.mark.parametrize(
    ("query", "settings"),
    [
        ("ssl=true", {"sslmode": "require"}),
        ("ssl=verify-full", {"sslmode": "verify-full"}),
        ("sslaccept=strict&sslcert=ca.pem", {"sslmode": "verify-full", "sslrootcert": "ca.pem"}),
        ("sslcert=app.pem&sslkey=app.key", {"sslcert": "app.pem", "sslkey": "app.key"}),
        ("sslcert=app.pem&service=shop", {"sslcert": "app.pem", "service": "shop"}),
        ("requiressl=1", {"sslmode": "require"}),
        ("options=-c+search_path%3Dsales", {"options": "-c search_path=sales"}),
        ("host=a:1&host=b:2", {"host": "a,b", "port": "1,2"}),
        ("host=/run/project:region:1", {"host": "/run/project:region:1"}),
        ("unix_sock=/run/db/.s.PGSQL.5433", {"host": "/run/db", "port": "5433"}),
    ],
)
def test_postgres_parameters_are_translated_for_libpq(tmp_path, monkeypatch, query, settings):
    monkeypatch.setenv("HOME", str(tmp_path))
    parsed = parse_postgres_url(f"postgresql+asyncpg://app:a?b%40@/shop?{query}")
    assert parsed.settings == {"user": "app", "password": "a?b@", "dbname": "shop", **settings}


def test_parameters_of_the_application_library_are_ignored():
    parsed = parse_postgres_url("postgres://db/shop?schema=Sales&pgbouncer=true&conn_max_age=600")
    assert parsed.settings == {"host": "db", "dbname": "shop"}
    assert (parsed.schema, parsed.ignored_parameters) == ("Sales", ("pgbouncer", "conn_max_age"))


@pytest.mark.parametrize("name", ["sslidentity", "sslmod"])
def test_unknown_tls_parameter_is_refused(name):
    with pytest.raises(ValueError, match=f"parameter {name} "):
        parse_postgres_url(f"postgresql://db/shop?{name}=x")


@pytest.mark.parametrize("url", ["db/shop?password=top&secret", "app:1/top?secret=x@db/shop"])
def test_part_of_a_password_is_not_taken_for_a_parameter_that_would_be_printed(url):
    with pytest.raises(ValueError, match="malformed"):
        parse_postgres_url(f"postgresql://{url}")


@pytest.mark.parametrize("name", ['"app.db"', "$DATABASE", "host:app.db"])
def test_init_creates_a_file_with_an_unlikely_name_only_if_it_is_explicit(
    tmp_path, monkeypatch, name
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    options = "--init", "--url", "http://127.0.0.1:1"
    assert invoke("outbox", f"sqlite:{name}", *options).exit_code == 2
    assert list(tmp_path.iterdir()) == []
    assert invoke("outbox", f"sqlite:./{name}", *options).exit_code == 0
    assert (tmp_path / name).is_file()
