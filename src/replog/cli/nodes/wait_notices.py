"""The messages that explain which nodes a waiting append still needs."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, repeat

import replog
from replog.admin.nodes.node_client import NodeClient
from replog.admin.nodes.node_health import CLOSED_LINK_STATES, fetch_health, secondary_state
from replog.common.printing import format_count, format_duration, print_pending_note

FIRST_POLL_DELAYS_S = (0.8, 0.2)
"""The delays before the first two health polls while an append waits.

The first poll records the master's last id, which is at least the id of the append. The second
reports the secondaries that still lack that id.
"""
POLL_INTERVAL_S = 3.0
JOIN_TIMEOUT_S = 1.0
"""How long a finished command waits for the polling thread. Most polls take milliseconds."""

THREAD_NAME = "replog-waiting"


@dataclass(frozen=True, slots=True)
class _WaitNotice:
    """A message about what an append is waiting for.

    It is printed again only when `key` changes. The text itself contains the lag, which changes all
    the time.
    """

    key: tuple[str, ...]
    text: str


MASTER_STARTING_NOTICE = _WaitNotice(
    ("starting",),
    "waiting: the master is starting, and checks its secondaries' logs before it accepts appends",
)


@contextmanager
def wait_notices(node: NodeClient) -> Iterator[None]:
    """Explain on stderr what `node` is waiting for, until the block ends.

    The first message appears after about a second, and another whenever the missing nodes or their
    states change.
    """
    stopped = threading.Event()
    print_lock = threading.Lock()
    watcher = threading.Thread(
        target=_print_wait_notices, args=(node, stopped, print_lock), name=THREAD_NAME, daemon=True
    )
    watcher.start()
    try:
        yield
    finally:
        with print_lock:  # Let a message in progress finish, and prevent later ones.
            stopped.set()
        # Python can crash if the thread is still decoding JSON when the interpreter exits.
        watcher.join(JOIN_TIMEOUT_S)


def _print_wait_notices(
    node: NodeClient, stopped: threading.Event, print_lock: threading.Lock
) -> None:
    last_key: tuple[str, ...] = ()
    target_id: int | None = None
    pauses = chain(FIRST_POLL_DELAYS_S, repeat(POLL_INTERVAL_S))
    while not stopped.wait(next(pauses)):
        health = fetch_health(node.endpoints, node.url)
        if health is None:
            continue
        if health.status == "starting":
            target_id = None
            notice = MASTER_STARTING_NOTICE
        elif target_id is None:
            target_id = health.last_id
            notice = None
        else:
            notice = _wait_notice(node, health, target_id)
        if notice is None or notice.key == last_key:
            continue
        last_key = notice.key
        with print_lock:
            if not stopped.is_set():
                print_pending_note(notice.text)


def _wait_notice(node: NodeClient, health: replog.NodeStatus, target_id: int) -> _WaitNotice | None:
    """Explain which nodes lack the log up to id `target_id`; return None if none does."""
    missing = _secondaries_without_entry(health, target_id)
    if not missing:
        return None
    nodes = 1 + len(health.secondaries)
    is_on_majority = nodes - len(missing) > nodes // 2
    majority_hint = " With -w majority it would already be acknowledged." if is_on_majority else ""
    # The notice must not claim that the entry is stored, because the master has not confirmed that
    # and its disk may be hung.
    return _WaitNotice(
        tuple(f"{secondary.url} {secondary.link}" for secondary in missing),
        f"waiting: not yet on {describe_secondaries(missing)}. Any entry that the master has "
        f"stored {describe_catch_up(missing, node)}; Ctrl-C only stops the "
        f"waiting.{majority_hint}",
    )


def _secondaries_without_entry(health: replog.NodeStatus, id_: int) -> list[replog.SecondaryStatus]:
    """Return the secondaries that do not hold the log up to `id_`, as their master sees them."""
    # A disconnected secondary does not count towards a write concern, even if it has the entry.
    return [
        secondary
        for secondary in health.secondaries
        if secondary.last_id is None or secondary.last_id < id_ or secondary.link == "down"
    ]


def format_missing_nodes(node: NodeClient, id_: int) -> str:
    """Return the end of a message, listing the nodes that lack entry `id_`; "" if none is known."""
    health = fetch_health(node.endpoints, node.url)
    missing = [] if health is None else _secondaries_without_entry(health, id_)
    return (
        f", not yet on {describe_secondaries(missing)}: it {describe_catch_up(missing, node)}"
        if missing
        else ""
    )


def describe_catch_up(missing: Iterable[replog.SecondaryStatus], node: NodeClient) -> str:
    """Return a phrase that says whether and when entries will reach the `missing` nodes."""
    doctor = f"`{node.suggest('doctor')}` suggests a fix"
    links = {secondary.link for secondary in missing}
    if "down" in links:
        return f"will be replicated once the node is reachable ({doctor})"
    if links & CLOSED_LINK_STATES:
        return f"will not be replicated automatically: {doctor}"
    return "will be replicated automatically"


def describe_secondaries(secondaries: Iterable[replog.SecondaryStatus]) -> str:
    """Return secondaries with their state: `http://b (unreachable, 12 entries behind)`."""
    return ", ".join(
        f"{secondary.url} ({_describe_secondary(secondary)})" for secondary in secondaries
    )


def _describe_secondary(secondary: replog.SecondaryStatus) -> str:
    words = [secondary_state(secondary)]
    if secondary.lag is not None:
        words.append(f"{format_count(secondary.lag, 'entry')} behind")
    if secondary.delay_s:
        words.append(f"with a delay of {format_duration(secondary.delay_s)}")
    return ", ".join(words)


def wait_hint(entry_id: int, w: int | str, key: str | None, node: NodeClient) -> str:
    """Return the line that tells the user how to wait for a pending entry."""
    return f"  wait for it:  {node.suggest('acks', entry_id, w=w, key=key)}"
