"""The refusal of a cursor, which tells the reader where to continue, in the form that it sent."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from starlette.types import Scope

from replog.http.problems import HttpError, http_error
from replog.http.query import decode_query
from replog.http.responses import COUNTS_PATH, LOGS_PATH, LOGS_PATH_PREFIX, STREAM_PATH

ID_PATTERN: Final = "[0-9]{1,15}"


@dataclass(frozen=True, slots=True)
class Loss:
    """Why the log refuses a cursor with the log id `prefix`.

    Attributes:
        shared_id: the last entry that the cursor's holder and the log share.
        is_log_id_refused: a restore has made every cursor with this prefix invalid.
    """

    prefix: str
    shared_id: int
    is_log_id_refused: bool


class _Form(Enum):
    """How a refused reader continues."""

    CURSOR = auto()
    EVENT_ID = auto()
    ENTRY_PATH = auto()
    FIRST_PAGE = auto()


@dataclass(frozen=True, slots=True)
class _Start:
    """Where a request starts. `last_id` is the entry before the first one that it asks for."""

    form: _Form
    last_id: int | None = None


def format_checkpoint(entry_id: int, prefix: str) -> str:
    """Return the checkpoint that the Python client gives an entry of the log `prefix`."""
    return f"{entry_id:015}-{prefix}"


def _find_start(scope: Scope, *, has_min_id: bool) -> _Start:
    """Return where a request starts, once its cursors have been replaced with ids."""
    path = scope["path"]
    query = dict(decode_query(scope["query_string"]).pairs)
    header = dict(scope["headers"]).get(b"last-event-id", b"").decode("latin-1")
    if path == STREAM_PATH and (event_id := _parse_id(header)) is not None:
        return _Start(_Form.EVENT_ID, event_id)
    if (entry_id := _parse_id(path.removeprefix(LOGS_PATH_PREFIX))) is not None:
        return _Start(_Form.ENTRY_PATH, entry_id - 1)
    first_id = _parse_id(query.get("from", ""))
    if path == LOGS_PATH and query.get("limit") == "0" and first_id in {None, 1}:
        return _Start(_Form.CURSOR)  # It reads nothing, and only asks whether `min_id` is valid.
    # A sum cannot be corrected for lost entries, and `last` counts from an end that has changed.
    can_continue = first_id is not None and path != COUNTS_PATH and "last" not in query
    if has_min_id and not can_continue:
        return _Start(_Form.FIRST_PAGE)
    return _Start(_Form.CURSOR, None if first_id is None else first_id - 1)


def _parse_id(text: str) -> int | None:
    return int(text) if re.fullmatch(ID_PATTERN, text) else None


def _format_position(form: _Form, last_id: int, prefix: str) -> str:
    """Return the position at which a reader gets the entries after `last_id`."""
    named_id = last_id if form is _Form.EVENT_ID else last_id + 1
    return f"{named_id}-{prefix}"


def _describe_position(form: _Form, last_id: int, prefix: str) -> str:
    position = _format_position(form, last_id, prefix)
    if form is _Form.EVENT_ID:
        return f"the Last-Event-ID {position}"
    return f"the cursor {position} or the checkpoint {format_checkpoint(last_id, prefix)}"


def refuse_unknown_log(scope: Scope, own_prefix: str) -> HttpError:
    """Refuse a cursor of a log that has no known entry in common with this one."""
    beginning = _describe_position(_find_start(scope, has_min_id=False).form, 0, own_prefix)
    detail = (
        "The cursor belongs to another log, in which the same ids may be different entries. Check "
        "that this is the right cluster. To read everything, as in a new log, start from "
        f"{beginning}."
    )
    return http_error("other-log", detail, log=own_prefix)


def refuse_after_loss(scope: Scope, loss: Loss, own_prefix: str, *, has_min_id: bool) -> HttpError:
    """Refuse a reader, and tell it where to continue. `has_min_id` means that `min_id` is a cursor.

    Safety: the position is never beyond the request's own start. A reader at entry 100 sends the
    end of its read, 9005, as `min_id`. If the log shares 9000 entries with it, the position after
    those would skip 8900 entries.
    """
    start = _find_start(scope, has_min_id=has_min_id)
    fields: dict[str, object] = {"log": own_prefix, "shared": loss.shared_id}
    if start.form is _Form.FIRST_PAGE:
        step = "start the read again, without the results of any earlier page"
    else:
        last_id = loss.shared_id if start.last_id is None else min(loss.shared_id, start.last_id)
        # A path names the entry itself, which the earlier log id may not cover.
        needs_own_prefix = loss.is_log_id_refused or start.form is _Form.ENTRY_PATH
        prefix = own_prefix if needs_own_prefix else loss.prefix
        fields["resume"] = _format_position(start.form, last_id, prefix)
        step = f"continue from {_describe_position(start.form, last_id, prefix)}"
    advice = f"Undo the work of any entry after {loss.shared_id}, and {step}."
    if has_min_id:
        advice += " Omit any min_id."
    if loss.is_log_id_refused:
        beginning = _format_position(start.form, 0, own_prefix)
        detail = (
            "The cursor is from before `replog restore`, which may have lost or erased entries. "
            f"{advice} To rebuild a state that may hold erased text, start from {beginning}."
        )
    else:
        detail = (
            f"The entries after {loss.shared_id} may have been lost in a recovery, and new entries "
            f"reuse their ids. {advice}"
        )
    return http_error("other-log", detail, **fields)
