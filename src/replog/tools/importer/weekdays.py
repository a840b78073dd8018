"""The names of the weekdays, in the languages whose dates an import reads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_ENGLISH: Final = r"(?:mon|tues?|wed(?:nes|s)?|thu(?:rs?)?|fri|sat(?:ur)?|sun)(?:day)?"
_NAMES: Final = (
    "mandag maandag måndag montag lundi lunedì lunes segunda-feira",
    "tirsdag dinsdag tisdag dienstag mardi martedì martes terça-feira",
    "onsdag woensdag mittwoch mercredi mercoledì miércoles quarta-feira",
    "torsdag donderdag donnerstag jeudi giovedì jueves quinta-feira",
    "fredag vrijdag freitag vendredi venerdì viernes sexta-feira",
    "lørdag zaterdag lördag samstag sonnabend samedi sabato sábado",
    "søndag zondag söndag sonntag dimanche domenica domingo",
)
_ABBREVIATIONS: Final = (
    "ma mo lu man mån lun seg",
    "di ti tir tirs tis mar ter",
    "wo mi ons mer mié qua",
    "do ju tor tors jeu gio jue qui",
    "vr fr vi fre ven vie sex",
    "za sa lø sá lør lör sam sab sáb",
    "zo so sø søn sön dim dom",
)
_EAST_ASIAN: Final = (
    "月 火 水 木 金 土 日 月曜日 火曜日 水曜日 木曜日 金曜日 土曜日 日曜日",
    "星期一 星期二 星期三 星期四 星期五 星期六 星期日 周一 周二 周三 周四 周五 周六 周日",
    "월 화 수 목 금 토 일 월요일 화요일 수요일 목요일 금요일 토요일 일요일",
)


def weekday_pattern(to_pattern: Callable[[str], str]) -> str:
    """Return the pattern of a weekday. `to_pattern` gives that of a single name.

    It has whole names only, because `Monthly 2026-01-27` is a label. So is `SO 2026-01-27`: only
    English abbreviations count in capitals.
    """

    def any_of(lines: tuple[str, ...]) -> str:
        return "|".join(map(to_pattern, " ".join(lines).split()))

    names = f"(?i:{_ENGLISH}|{any_of(_NAMES)})"
    abbreviations = f"(?![A-Z][A-Z])(?i:{any_of(_ABBREVIATIONS)})"
    return f"(?:{names}|{abbreviations}|{any_of(_EAST_ASIAN)})"


def weekday_after_date(weekday: str) -> str:
    """Return the pattern of ` Tue`, `, Tuesday` or `(Tue)`, given that of a weekday."""
    return rf"(?:(?:,?\s+\(?|\(){weekday}\.?\)?)"


def weekday_before_date(weekday: str) -> str:
    """Return the pattern of `Tue, `, `mar. ` or `tirsdag den `, given that of a weekday."""
    return rf"(?:{weekday}\.?,?[ ](?:den[ ])?|den[ ])"
