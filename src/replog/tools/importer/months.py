"""The names of the months in the languages of Western Europe."""

from __future__ import annotations

from typing import Final

_NAMES: Final = (
    "january januar januari jänner janvier janeiro enero gennaio",
    "february februar februari février fevereiro febrero febbraio",
    "march märz mars marts marzo março maart mrz mrt",
    "april aprile avril abril",
    "may mai maio maj mayo maggio mei",
    "june juni juin junio junho giugno",
    "july juli juillet julio julho luglio",
    "august augusti augustus août agosto",
    "september septembre septiembre setembro settembre",
    "october oktober octobre octubre outubro ottobre",
    "november novembre noviembre novembro",
    "december dezember desember décembre dezembro diciembre dicembre",
)
"""English, Danish, Dutch, French, German, Italian, Norwegian, Portuguese, Spanish and Swedish."""
_ABBREVIATION_CHARS: Final = (3, 4, 5)

MONTHS: Final = {
    name[:length]: month
    for month, names in enumerate(_NAMES, 1)
    for name in names.split()
    for length in (*_ABBREVIATION_CHARS, len(name))
    if name[:length] != "jui"  # It can be juin or juillet.
}
MONTH_NAME: Final = f"(?=[A-Za-z])(?iu:{'|'.join(MONTHS)})"
"""The pattern of a name or its abbreviation."""


def is_english_month(name: str) -> bool:
    return any(names.partition(" ")[0].startswith(name.lower()) for names in _NAMES)


def read_month(name: str) -> int | None:
    return MONTHS.get(name.lower())
