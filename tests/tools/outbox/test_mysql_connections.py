"""How the relay connects to MySQL and MariaDB: logins, TLS, timeouts and former primaries."""

import socket
import threading
from contextlib import closing
from urllib.parse import quote

import pytest

from replog.tools.outbox.database import DatabaseError, DatabaseUnavailableError, TableName
from replog.tools.outbox.mysql import MysqlDatabase
from replog.tools.outbox.mysql_url import parse_mysql_url
from tests.support.certificates import Authority
from tests.support.mysql import PASSWORD, MysqlServer
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.xdist_group("outbox"), pytest.mark.slow]


def connect(url):
    return closing(MysqlDatabase(parse_mysql_url(url), TableName.parse("outbox")))


def is_encrypted(url):
    with connect(url) as database:
        [(_, cipher)] = database.execute("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
        return bool(cipher)


# --- logins -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        "mysql://{user}:{password}@{place}?charset=utf8mb4&collation=utf8mb4_unicode_ci",
        "mysql2://{user}:{password}@{place}?encoding=utf8mb4&pool=5&reconnect=true",
        "mysql://{user}:{password}@{place}?connection_limit=5&socket={socket}",
        "jdbc:mysql://{place}?user={user}&password={password}&useSSL=false&serverTimezone=UTC",
        "mariadb+pymysql://{user}:{password}@{place}?unix_socket={socket}",
    ],
    ids=["Laravel", "Rails", "Prisma", "JDBC", "SQLAlchemy"],
)
def test_url_of_a_framework_works_with_the_least_privileges(mysql, mysql_outbox, url):
    outbox, password = mysql_outbox, "pä:ss/w@rd#€"
    outbox.use_new_role("SELECT, UPDATE (batch), DELETE")
    outbox.execute(f"ALTER USER {outbox.name} IDENTIFIED BY '{password}'")
    outbox.database = url.format(
        user=outbox.name,
        password=quote(password, safe=""),
        place=mysql.url.partition("@")[2],
        socket=mysql.socket,
    )
    outbox.insert("event")
    outbox.drain()
    assert outbox.stored() == ["event"]


@pytest.mark.parametrize(
    ("right", "wrong", "advice"), [("@", "x@", "MYSQL_PWD"), ("/shop", "/other", "create it")]
)
def test_wrong_login_is_permanent_and_shows_no_password(mysql_outbox, right, wrong, advice):
    mysql_outbox.database = mysql_outbox.database.replace(right, wrong)
    result = mysql_outbox.run("--until-empty")
    [line] = result.stderr.splitlines()
    assert result.exit_code == 1
    assert advice in line
    assert PASSWORD not in line


@pytest.mark.parametrize(
    "greeting", [b"SSH-2.0-OpenSSH\r\n", b"\x05\0\0\0\x0b\x08\x05\x1a\0"], ids=["SSH", "X Protocol"]
)
def test_port_of_another_protocol_is_reported(greeting):
    def greet():
        with listener.accept()[0] as peer:
            peer.sendall(greeting)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=greet, daemon=True).start()
        with pytest.raises(DatabaseError, match="check the port"):
            is_encrypted(f"mysql://app@127.0.0.1:{listener.getsockname()[1]}/shop")


# --- TLS ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """A directory with a certificate for 127.0.0.1, its authority, and another one in `other`."""
    directory = tmp_path_factory.mktemp("certificates")
    Authority(directory).certify("IP:127.0.0.1")
    Authority(directory / "other")
    return directory


@pytest.fixture(scope="module")
def tls_server(certificates):
    options = [f"--ssl-{name}={certificates / name}.pem" for name in ("ca", "cert", "key")]
    with MysqlServer(*options) as server:
        yield server


@pytest.fixture
def tls_url(tls_server, certificates, monkeypatch):
    monkeypatch.chdir(certificates)
    return tls_server.url


@pytest.mark.parametrize(
    "query",
    ["ssl-mode=REQUIRED", "ssl-mode=VERIFY_CA", "sslaccept=strict", "driverOptions[1009]=ca.pem"],
)
def test_url_that_asks_for_tls_never_falls_back_to_plain_text(mysql, query):
    assert not is_encrypted(mysql.url)
    with pytest.raises(DatabaseError, match="enable TLS"):
        is_encrypted(f"{mysql.url}?{query}")


@pytest.mark.parametrize(
    "query",
    [
        "",
        *(f"ssl-mode={mode}" for mode in ("DISABLED", "PREFERRED", "REQUIRED")),
        *(f"ssl-mode={mode}&ssl-ca=ca.pem" for mode in ("VERIFY_CA", "VERIFY_IDENTITY")),
        "sslcert=ca.pem&sslaccept=strict",
        "driverOptions[1009]=ca.pem",
    ],
)
def test_connection_is_encrypted_unless_the_url_disables_tls(tls_url, query):
    assert is_encrypted(f"{tls_url}?{query}") == ("DISABLED" not in query)


@pytest.mark.parametrize(
    "query",
    ["ssl-mode=VERIFY_IDENTITY"]
    + [f"ssl-mode={mode}&ssl-ca=other/ca.pem" for mode in ("REQUIRED", "VERIFY_CA")],
)
def test_certificate_of_another_authority_is_refused(tls_url, query):
    with pytest.raises(DatabaseError, match="certificate is refused") as raised:
        is_encrypted(f"{tls_url}?{query}")
    assert not isinstance(raised.value, DatabaseUnavailableError)


def test_authority_alone_also_verifies_the_name(tls_url):
    url = f"{tls_url.replace('127.0.0.1', 'localhost')}?ssl-ca=ca.pem"
    with pytest.raises(DatabaseError, match="mismatch"):
        is_encrypted(url)
    assert is_encrypted(f"{url}&ssl-mode=VERIFY_CA")


def test_client_certificate_is_presented(tls_server, tls_url):
    tls_server.execute(f"CREATE USER certified IDENTIFIED BY '{PASSWORD}' REQUIRE X509")
    tls_server.execute("GRANT SELECT ON *.* TO certified")
    url = f"{tls_url.replace('//app', '//certified')}?ssl-ca=ca.pem"
    with pytest.raises(DatabaseError, match="denied"):
        is_encrypted(url)
    assert is_encrypted(f"{url}&ssl-cert=cert.pem&ssl-key=key.pem")


def test_socket_of_a_server_with_tls_works(tls_server):
    with connect(f"{tls_server.url}?socket={tls_server.socket}") as database:
        assert database.execute("SELECT 1") == [(1,)]


# --- sessions -----------------------------------------------------------------------------------


def test_idle_relay_reports_a_former_primary_and_resumes(mysql, mysql_outbox):
    outbox = mysql_outbox
    with outbox.relay():
        outbox.wait_for_output("relaying from")
        with mysql.setting("read_only", 1):
            outbox.wait_for_output("needs the primary; retrying")
        outbox.insert("event")
        outbox.wait_until_empty()
    assert outbox.stored() == ["event"]


def test_server_whose_storage_is_read_only_is_not_used():
    with MysqlServer() as server, connect(server.url) as database:
        server.stop()
        server.start("--innodb-read-only", "--skip-log-bin")  # Aurora's replicas set only this.
        with pytest.raises(DatabaseUnavailableError, match="needs the primary"):
            database.resolve_table()


def test_session_ignores_a_short_global_wait_timeout(mysql):
    with mysql.setting("wait_timeout", 1), connect(mysql.url) as database:
        assert database.execute("SELECT @@GLOBAL.wait_timeout, @@wait_timeout") == [(1, 30)]


def test_relay_that_hangs_loses_its_lock_and_cannot_commit(mysql, monkeypatch):
    monkeypatch.setattr("replog.tools.outbox.mysql.LOCK_TIMEOUT_S", DEADLINE_S)
    with connect(mysql.url) as hanging, connect(mysql.url) as standby:
        hanging.begin_exclusive("outbox")
        hanging.execute("SET wait_timeout = 1")
        standby.begin_exclusive("outbox")
        with pytest.raises(DatabaseUnavailableError):
            hanging.commit()


def test_old_connection_is_renewed_unless_the_server_refuses_a_new_one(mysql_outbox, monkeypatch):
    monkeypatch.setattr("replog.tools.outbox.mysql.CONNECTION_AGE_S_MAX", 0.0)
    mysql_outbox.use_new_role()
    with mysql_outbox.connect_as_relay() as database:
        first = database.execute("SELECT connection_id()")
        database.resolve_table()
        second = database.execute("SELECT connection_id()")
        mysql_outbox.execute("ALTER USER {table} ACCOUNT LOCK")
        database.resolve_table()
        assert first != second == database.execute("SELECT connection_id()")
