"""A condition is information at first, and a warning if it lasts."""

import logging
from unittest.mock import Mock

from replog.node.monitoring.lasting_conditions import WARN_AFTER_S, LastingConditions


def test_condition_becomes_a_warning_once_and_starts_afresh_after_it_ends():
    log, clock = Mock(), Mock()
    conditions = LastingConditions(log, clock)

    def levels(now, **texts):
        log.reset_mock()
        clock.return_value = now
        conditions.update(texts)
        return [call.args[0] for call in log.log.call_args_list]

    assert levels(0, pause="b differs") == [logging.INFO]
    assert levels(1, pause="b differs") == []
    assert levels(WARN_AFTER_S - 1, pause="c differs") == [logging.INFO]
    assert levels(WARN_AFTER_S, pause="c differs") == [logging.WARNING]
    assert levels(WARN_AFTER_S + 1, pause="c differs") == []
    assert levels(WARN_AFTER_S + 2) == []
    assert levels(WARN_AFTER_S + 3, pause="c differs") == [logging.INFO]
