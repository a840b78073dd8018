"""The names of the weekdays, in the languages whose dates an import reads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_ENGLISH: Final = r"(?:mon|tues?|wed(?:nes|s)?|thu(?:rs?)?|fri|sat(?:ur)?|sun)(?:day)?"
_NAMES: Final = (
    "mandag maandag måndag montag lundi lunedì lunedi lunes segunda-feira segunda",
    "tirsdag dinsdag tisdag dienstag mardi martedì martedi martes terça-feira terça",
    "onsdag woensdag mittwoch mercredi mercoledì mercoledi miércoles miercoles quarta-feira quarta",
    "torsdag donderdag donnerstag jeudi giovedì giovedi jueves quinta-feira quinta",
    "fredag vrijdag freitag vendredi venerdì venerdi viernes sexta-feira sexta",
    "lørdag zaterdag lördag samstag sonnabend samedi sabato sábado sabado",
    "søndag zondag söndag sonntag dimanche domenica domingo",
)
_ABBREVIATIONS: Final = (
    "ma må mo lu man mån lun seg",
    "di ti tu tir tirs tis mar ter",
    "me mi on we wo ons mer mié mie qua",
    "do gi je ju th to tor tors jeu gio jue qui",
    "fr ve vi vr fre ven vie sex",
    "lø lö sa sá za lør lör sam sab sáb",
    "so sø sö su zo søn sön dim dom",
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
    """Return the pattern of ` Tue`, `, Tuesday` or `(Tue)`, given that of a weekday.

    After a date, `to` and `do` mean "until".
    """
    return rf"(?:(?:,?\s+(?!to\b|do\b)\(?|\(){weekday}\.?\)?)"


def weekday_before_date(weekday: str) -> str:
    """Return the pattern of `Tue, `, `mar. ` or `tirsdag den `, given that of a weekday."""
    return rf"(?:{weekday}\.?,?[ ](?:den[ ]|d\.[ ])?|den[ ])"
