"""How the relay reads the MySQL URLs of applications."""

import pytest

from replog.testing import free_ports
from replog.tools.outbox.mysql_url import TlsMode, parse_mysql_url
from tests.cli.runner import invoke


@pytest.mark.parametrize(
    ("url", "mode"),
    [
        ("mysql2://app@db/shop?encoding=utf8mb4", TlsMode.PREFERRED),
        ("mysql2://app@db/shop?ssl_mode=verify_identity", TlsMode.VERIFY_IDENTITY),
        ("mysql://app@db/shop?ssl-mode=REQUIRED&useSSL=false", TlsMode.REQUIRED),
        ("mysql://app@db/shop?ssl-mode=REQUIRED&ssl-mode=DISABLED", TlsMode.REQUIRED),
        ("mysql://app@db/shop?sslaccept=strict", TlsMode.VERIFY_IDENTITY),
        ("mysql+pymysql://app@db/shop?ssl_disabled=false", TlsMode.PREFERRED),
        ("mysql+pymysql://app@db/shop?ssl_check_hostname=false", TlsMode.REQUIRED),
        ("mysql://app@db/shop?driverOptions[1002]=DO+1&driverOptions[1013]=0", TlsMode.PREFERRED),
        ("mysql://app@db/shop?driverOptions[1009]=&driverOptions[1014]=0", TlsMode.PREFERRED),
        ("mysql://app@db/shop?driverOptions[1009]=ca.pem", TlsMode.REQUIRED),
        ("mysql://app@db/shop?driverOptions%5B1014%5D=1&ssl-mode=PREFERRED", TlsMode.REQUIRED),
        ("jdbc:mysql://app@db/shop?useSSL=false", TlsMode.DISABLED),
        ("jdbc:mysql://app@db/shop?useSSL=true&verifyServerCertificate=true", TlsMode.VERIFY_CA),
        ("jdbc:mariadb://app@db/shop?useSsl=true", TlsMode.VERIFY_IDENTITY),
    ],
)
def test_strongest_tls_parameter_decides(url, mode):
    assert parse_mysql_url(url).tls_mode is mode


def test_name_is_verified_whenever_the_public_authorities_are_trusted():
    assert parse_mysql_url("mysql://app@db/shop?ssl-mode=VERIFY_CA").tls.check_hostname


@pytest.mark.parametrize(
    ("query", "is_expected"),
    [
        ("driverOptions[1009]=ca.pem", True),
        ("driverOptions[1009]=ca.pem&ssl-mode=REQUIRED", False),
        ("driverOptions[1009]=ca.pem&ssl-mode=VERIFY_IDENTITY", False),
        ("driverOptions[1014]=0", False),
    ],
)
def test_relay_warns_that_doctrines_options_alone_do_not_verify_the_server(
    query, is_expected, monkeypatch
):
    monkeypatch.setattr("replog.tools.outbox.relay.GIVE_UP_AFTER_S", 0)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # The handler would outlive the command.
    address = f"127.0.0.1:{free_ports(1)[0]}"
    url = f"mysql://app@{address}/shop?{query}"
    result = invoke("outbox", url, "--init", "--url", f"http://{address}")
    assert ("does not verify the server" in result.stderr) == is_expected


def test_password_comes_from_the_environment_unless_the_url_has_one(monkeypatch):
    monkeypatch.setenv("MYSQL_PWD", "secret")
    assert parse_mysql_url("mysql://app@db/shop").password == "secret"
    assert parse_mysql_url("mysql://app:a@b%23%2F@[::1]/shop").password == "a@b#/"


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        *(
            (f"mysql://app:{password}@HOST/shop", "percent-encode")
            for password in ("a/secret", "1/secret", "1?secret", "1/a?secret=b", "[secret")
        ),
        ("mysql://app:secret@HOST", "/NAME"),
        ("mysql://HOST/shop?password=secret", "no user"),
        ("jdbc:mysql://HOST,HOST/shop?user=app&password=secret", "one host"),
        ("jdbc:mysql://app@HOST/shop;password=secret", "&KEY=VALUE"),
        ("jdbc:mysql://HOST/shop?user=app;password=secret", "&KEY=VALUE"),
        ("mysql:host=HOST;dbname=shop;password=secret", "mysql://USER@HOST/NAME"),
        ("mysql://app@HOST/shop?charset=utf8mb4?ssl-mode=REQUIRED", "&KEY=VALUE"),
        ("mysql://app@HOST/shop?database=other", "parameter database"),
        ("mysql://app@HOST/shop?trustCertificateKeyStorePassword=secret", "ssl-ca"),
        ('mysql://app@HOST/shop?ssl={"passphrase":"secret"}', "ssl-ca"),
        ("mysql://app@HOST/shop?ssl-mode=REQUIERD", "VERIFY_IDENTITY"),
        ("mysql://app@HOST/shop?tls=true", "ssl-mode=VERIFY_IDENTITY"),
        ("mysql://app@HOST/shop?sslidentity=client.p12&sslpassword=secret", "openssl pkcs12"),
        ("mysql://app@HOST/shop?ssl-key=key.pem", "ssl-cert"),
        ("mysql://app@HOST/shop?ssl-ca=missing.pem", "missing.pem"),
    ],
)
def test_unusable_url_is_refused_with_advice_and_without_its_password(url, advice):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    result = invoke("outbox", url.replace("HOST", address), "--init", "--url", f"http://{address}")
    assert result.exit_code == 2
    assert advice in result.stderr
    assert "secret" not in result.stderr
