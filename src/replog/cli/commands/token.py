"""`replog token`: make a token, and let it count.

SHELL.
"""

from __future__ import annotations

from typing import Annotated

import typer

from replog.cli.output import ExitCode, fail


def token(
    file: Annotated[str, typer.Argument(metavar="FILE", help="the nodes' --tokens")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="who has it; may be given again")],
    roles: Annotated[
        str, typer.Argument(metavar="ROLES", help="read, append, monitor, admin, node")
    ],
) -> None:
    """Add a token to a file of tokens, and print it.

    \b
    replog token tokens orders append             for a program that appends
    replog token tokens reports read,monitor      for one that reads
    replog token tokens shop append:order-        for topics that begin so alone
    replog token tokens n1 node                   for the nodes among themselves

    Nodes that were started with --tokens FILE let it count within seconds. It is printed once: the
    file has its hash alone, but for nodes, which show theirs to each other.
    """
    from replog.tokens import add_token

    try:
        print(add_token(file, name, roles))
    except ValueError as error:
        fail(str(error), ExitCode.USAGE)
