"""Reports the result of an append, a retry or a failure to the user."""

from __future__ import annotations

import replog
from replog.admin.nodes.node_client import NodeClient
from replog.common.exit_codes import CommandError, ExitCode, OutcomeUnknownError
from replog.common.printing import print_pending_note


def append_error(node: NodeClient, error: replog.ClientError, *, outcome_text: str) -> CommandError:
    """Convert a failed append to a command error. `outcome_text` describes an unknown outcome."""
    if isinstance(error, replog.TrimmedError):  # The entry that --expect names has been trimmed.
        return CommandError(str(node.to_command_error(error)), ExitCode.PRECONDITION_FAILED)
    if not isinstance(error, replog.InDoubtError):
        return node.to_command_error(error)
    cause = error.__cause__
    if isinstance(cause, replog.UnreachableError) and cause.reason is not None:
        text = f"the connection to {cause.url} was lost ({cause.reason}): {outcome_text}"
        return OutcomeUnknownError(
            f"{text}; this can be checked once the node is back", ExitCode.NO_NODE_REACHABLE
        )
    if not isinstance(cause, replog.ClientError):
        return OutcomeUnknownError(f"{error.reason}; {outcome_text}", ExitCode.NO_NODE_REACHABLE)
    command_error = node.to_command_error(cause)
    if isinstance(cause, replog.ProblemError) and cause.problem.name == "outcome-unknown":
        return OutcomeUnknownError(str(command_error), command_error.code, has_advice=True)
    return OutcomeUnknownError(f"{command_error}; {outcome_text}", command_error.code)


def report_retry(cause: object) -> None:
    print_pending_note(f"{cause}; retrying with the same key, so the entry is stored only once")


def command_to_check_if_stored(node: NodeClient, topic: str | None, *, after: int = 0) -> str:
    """Return a command that shows whether an unacknowledged entry was stored.

    Args:
        topic: the entry's topic.
        after: the last id that is known to precede the entry; 0 if there is none.
    """
    start = {"from_": after + 1} if after else {"last": 10}
    return f"check before you append it again:\n  {node.suggest('get', **start, topic=topic)}"


def result_as_json(
    stored: replog.Appended | replog.AppendedMany, message: str = "", topic: str | None = None
) -> str:
    """Return the result in the JSON form of the node's response."""
    import msgspec

    fields: dict[str, object] = {"status": "pending" if stored.is_pending else "success"}
    if isinstance(stored, replog.Appended):
        fields["log"] = replog.Entry(stored.id, message, topic)
    else:
        fields |= {"first": stored.first, "last": stored.last, "count": len(stored.ids)}
    if stored.is_pending:
        fields |= {"required": stored.required, "acks": stored.holders}
    return msgspec.json.encode(fields).decode()
