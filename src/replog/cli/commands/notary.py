"""`replog notary`: sign what the log has become, from outside.

SHELL. How that is done is `replog.notary`'s, which is imported when the command runs.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer

import replog
from replog.cli.node_client import UrlOption
from replog.cli.output import DEFAULT_URL, ExitCode, ProgressLine, fail, note
from replog.cli.run.process import end_signals

if TYPE_CHECKING:
    import asyncio

    from replog.notary.notary import Notary
    from replog.notary.witness import Witness

FORK_SHOWN_S: Final = 60.0
"""How long a notary that found another log still tells its figures: an alert needs some looks."""


def notary(
    folder: Annotated[
        str, typer.Argument(metavar="DIR", help="its folder, which is made where it is missing")
    ],
    url: UrlOption = DEFAULT_URL,
    name: Annotated[
        str, typer.Option("--name", help="how a new notary signs, with a part of its key")
    ] = "replog",
    every_s: Annotated[
        float, typer.Option("--every", metavar="SECONDS", min=0.1, help="how often it signs")
    ] = 10,
    once: Annotated[
        bool, typer.Option("--once", help="sign what is there, and end: for cron")
    ] = False,
    witness: Annotated[
        tuple[str, str],
        typer.Option("--witness", metavar="URL KEY", help="who signs that he saw the same log"),
    ] = ("", ""),
    port: Annotated[
        int | None,
        typer.Option(
            "--port", metavar="PORT", min=1, max=65535, help="show the folder, and figures"
        ),
    ] = None,
    host: Annotated[
        str, typer.Option("--host", metavar="HOST", help="the address of that port")
    ] = "127.0.0.1",
    accept_gap: Annotated[
        bool,
        typer.Option("--accept-gap", help="entries were deleted before it read them: go on"),
    ] = False,
) -> None:
    """Sign every few seconds what the log has become.

    \b
    replog notary /srv/notary --url http://n1:8000

    Run it where the administrators of the nodes have no access. It prints the key by which
    everybody can verify what it signs: hand that to the auditor. Ctrl-C ends it, and it goes on
    behind what it signed last. Exit code 7: the log is not the one that was signed. Needs
    cryptography: pip install 'replog[notary]'.
    """
    from replog.core.errors import DirectoryLockedError
    from replog.node.directory import lock_directory
    from replog.notary.checkpoints import BadNoteError
    from replog.notary.notary import FolderError, Notary
    from replog.notary.witness import Witness
    from replog.storage.files import PosixFilesystem

    try:
        lock = lock_directory(PosixFilesystem(), folder)
    except DirectoryLockedError:
        fail(f"another notary works in {folder}", ExitCode.ENVIRONMENT)
    try:
        witnesses = [Witness(*witness)] if witness[0] else []
        running = _Running(Notary(folder, name, _Saying()), witnesses)
        if port is not None:
            running.serve(folder, host, port)
        running.run(url, every_s, once=once, accept_gap=accept_gap)
    except BadNoteError as error:
        fail(f"--witness: {error}", ExitCode.USAGE)
    except (FolderError, replog.ClientError) as error:
        fail(str(error), ExitCode.ENVIRONMENT)
    finally:
        lock.close()


class _Saying:
    """Says things once, until something else is to be said."""

    def __init__(self) -> None:
        self._said = ""

    def say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            note(f"replog notary: {text}")


class _Running:
    """A notary at work, and how it is."""

    def __init__(self, notary: Notary, witnesses: list[Witness]) -> None:
        self._notary, self._witnesses = notary, witnesses
        self._saying, self._line = _Saying(), ProgressLine()
        self._is_away, self._is_forked, self._is_shown = True, False, False

    def serve(self, folder: str, host: str, port: int) -> None:
        """Raises: CommandError."""
        from replog.notary.server import serve_folder

        try:
            serve_folder(folder, host, port, self._figures)
            self._is_shown = True
        except OSError as error:
            text = f"--port: {host}:{port} cannot be used: {error.strerror}"
            fail(text, ExitCode.ENVIRONMENT)

    def _figures(self) -> dict[str, tuple[str, float]]:
        notary = self._notary
        return {
            "signed_id": ("The last entry that is signed.", notary.signed.size),
            "committed_id": ("The last entry that the nodes show.", notary.committed_id),
            "up": ("0 while no node gives it what comes next.", not self._is_away),
            "forked": ("1 if the log is not the one that was signed.", self._is_forked),
        }

    def run(self, url: str, every_s: float, *, once: bool, accept_gap: bool) -> None:
        """Sign, until a signal comes. Raises: FolderError, ClientError, CommandError."""
        import asyncio

        from replog.notary.notary import ForkedError

        print(f"verifier key: {self._notary.verifier_key}", flush=True)
        try:
            asyncio.run(self._until_signal(url, every_s, once=once, accept_gap=accept_gap))
        except ForkedError as error:
            self._is_forked = True
            if self._is_shown:
                self._saying.say(f"{error}. It ends in {FORK_SHOWN_S:.0f} s: an alert must see it")
                time.sleep(FORK_SHOWN_S)
            text = f"the log is not the one that was signed: {error}"
            fail(text, ExitCode.VERIFICATION_FAILED)

    async def _until_signal(
        self, url: str, every_s: float, *, once: bool, accept_gap: bool
    ) -> None:
        import asyncio

        working = asyncio.create_task(self._work(url, every_s, once=once, accept_gap=accept_gap))
        for number in end_signals():
            asyncio.get_running_loop().add_signal_handler(number, working.cancel)
        with suppress(asyncio.CancelledError):
            await working
        self._line.end()
        if not once:
            self._saying.say(f"ended; signed up to entry {self._notary.signed.size}")

    async def _work(self, url: str, every_s: float, *, once: bool, accept_gap: bool) -> None:
        import asyncio

        from replog.notary.notary import TransientError

        try:
            client = replog.AsyncClient(url, on_retry=lambda error: self._miss(str(error)))
        except ValueError as error:
            fail(f"--url: {error}", ExitCode.USAGE)
        asking: asyncio.Task[None] | None = None
        async with client:
            while True:
                try:
                    await self._notary.grow(client, every_s=every_s, accept_gap=accept_gap)
                except TransientError as error:
                    if once:
                        fail(str(error), ExitCode.NO_NODE_REACHABLE)
                    self._miss(str(error))
                else:
                    self._tell()
                if asking is None or asking.done():  # one that hangs delays no signature
                    if asking is not None:
                        asking.result()
                    asking = asyncio.create_task(self._ask_witnesses())
                if once:
                    await asking
                    return
                await asyncio.sleep(every_s)

    def _tell(self) -> None:
        text = f"signed up to entry {self._notary.signed.size}"
        if self._is_away:  # also at the beginning
            self._saying.say(text)
        self._is_away = False
        self._line.show(lambda: text)

    def _miss(self, text: str) -> None:
        self._is_away = True
        self._saying.say(f"{text}; trying on")

    async def _ask_witnesses(self) -> None:
        from replog.notary.notary import TransientError

        for witness in self._witnesses:
            try:
                await witness.ask(self._notary)
            except TransientError as error:
                self._saying.say(str(error))
