"""An environment file with unusual line ends either works, or fails without showing the token."""

import pytest

from replog import Client
from replog.admin.nodes.node_client import Endpoints
from replog.common.exit_codes import ExitCode
from tests.cli.runner import invoke

URLS = "https://127.0.0.1:1,https://127.0.0.1:2"


@pytest.mark.parametrize("separator", ["\r", "\n", "\r\n", " ", "\rexport "])
def test_url_error_omits_the_variables_that_follow_the_url(monkeypatch, separator):
    value = separator.join([URLS, "REPLOG_TOKEN=s3cr3t", "REPLOG_CA=base64:AA/A"])
    monkeypatch.setenv("REPLOG_URL", value)
    with pytest.raises(ValueError, match="REPLOG_TOKEN=") as error:
        Client.from_env()
    assert "s3cr3t" not in str(error.value)
    for command in ("status", "get", "doctor", "tokens"):
        result = invoke(command, "--url", value)
        assert result.exit_code == ExitCode.USAGE
        assert "s3cr3t" not in result.output


def test_urls_may_end_with_the_carriage_return_of_a_crlf_file():
    assert Endpoints(f"{URLS}\r").urls == URLS.split(",")
