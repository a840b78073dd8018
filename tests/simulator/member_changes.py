"""Which membership records changed the members, according to the masters that appended them.

PURE.
"""

from __future__ import annotations

from replog.core.membership import Member, Members


class MemberChanges:
    """For each membership record, the number of the record that last changed its nodes.

    Two masters can append equal records after different ones. The lower number then counts.
    """

    def __init__(self) -> None:
        self._numbers: dict[tuple[int, tuple[Member, ...]], int] = {}

    def record(self, members: Members, previous: Members | None) -> None:
        """Record that a master appends `members` to a log whose latest record is `previous`."""
        is_repeat = previous is not None and previous.nodes == members.nodes
        number = self.number_of(previous) if is_repeat else members.sequence_number
        key = members.sequence_number, members.nodes
        self._numbers[key] = min(number, self._numbers.get(key, number))

    def number_of(self, members: Members | None) -> int:
        return 0 if members is None else self._numbers[members.sequence_number, members.nodes]
