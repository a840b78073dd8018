"""Drives the system's Firefox over its Marionette protocol. Playwright needs a build of its own."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from tests.support.waiting import scaled, wait_until

ENTER = "\ue007"
"""WebDriver's code for the key."""

PREFERENCES = {
    "marionette.port": 0,
    "browser.download.folderList": 2,  # This selects `browser.download.dir`.
    # Firefox's own services must not be contacted. Loopback addresses bypass a proxy.
    "network.proxy.type": 1,
    "network.proxy.http": "127.0.0.1",
    "network.proxy.ssl": "127.0.0.1",
    "network.proxy.failover_direct": False,
    "network.proxy.allow_bypass": False,
}


class Firefox:
    """One tab. A command waits until its element exists."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._receive()  # The greeting.
        self._send("NewSession", timeouts={"implicit": int(1000 * scaled(30))})

    def open(self, url: str) -> None:
        self._send("Navigate", url=url)

    def click(self, selector: str) -> None:
        self._send("ElementClick", id=self._find_visible(selector))

    def fill(self, selector: str, text: str) -> None:
        element = self._find_visible(selector)
        self._send("ElementClear", id=element)
        self._send("ElementSendKeys", id=element, text=text)

    def wait_for_text(self, selector: str, text: str) -> None:
        wait_until(
            lambda: text in self._text_of(selector),
            f"{selector} shows {text}",
            explain=lambda: self._text_of("body"),
        )

    def _text_of(self, selector: str) -> str:
        return self._send("GetElementText", id=self._find(selector))["value"]

    def _find(self, selector: str) -> str:
        [element] = self._send("FindElement", using="css selector", value=selector)[
            "value"
        ].values()
        return element

    def _find_visible(self, selector: str) -> str:
        element = self._find(selector)
        wait_until(
            lambda: self._send("IsElementDisplayed", id=element)["value"], f"{selector} is visible"
        )
        return element

    def _send(self, command: str, **parameters: object) -> dict:
        message = json.dumps([0, 1, f"WebDriver:{command}", parameters]).encode()
        self._stream.write(b"%d:%s" % (len(message), message))
        self._stream.flush()
        _, _, error, result = self._receive()
        assert error is None, (command, parameters, error)
        return result

    def _receive(self) -> list | dict:
        length = b""
        while (character := self._stream.read(1)).isdigit():
            length += character
        return json.loads(self._stream.read(int(length)))


@contextmanager
def start_firefox(profile: Path, downloads: Path) -> Iterator[Firefox]:
    profile.mkdir()
    port_file = profile / "MarionetteActivePort"
    with socket.socket() as closed_proxy:
        closed_proxy.bind(("127.0.0.1", 0))
        preferences = PREFERENCES | {
            "browser.download.dir": str(downloads),
            "network.proxy.http_port": closed_proxy.getsockname()[1],
            "network.proxy.ssl_port": closed_proxy.getsockname()[1],
        }
        lines = [
            f'user_pref("{name}", {json.dumps(value)});' for name, value in preferences.items()
        ]
        (profile / "user.js").write_text("\n".join(lines))
        command = ["firefox-esr", "--headless", "--marionette", "--profile", profile]
        with subprocess.Popen(command, env=os.environ | {"HOME": str(profile)}) as process:
            try:
                wait_until(
                    lambda: port_file.exists() and port_file.read_text() != "", "Firefox listens"
                )
                address = ("127.0.0.1", int(port_file.read_text()))
                with socket.create_connection(address) as link, link.makefile("rwb") as stream:
                    yield Firefox(stream)
            finally:
                process.terminate()
