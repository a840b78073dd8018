"""Searches for words, about which the commands and the console must warn alike."""

WARNINGS_BY_SEARCH = {
    "error -timeout -retry": "-timeout.*cannot exclude",
    "error -404": "-404.*cannot exclude",
    "refund or chargeback": "or. is not an operator",
    "refund And user13": "And. is not an operator",
    "error not timeout": "not. is not an operator",
    "refund || chargeback": r"\|\|. is not an operator",
    "refund, user13": "refund,.*comma",
    "refund,chargeback": "refund,chargeback.*comma",
    "“card declined” user13": "“card.*quotation mark",
    "„card declined“": "„card.*quotation mark",
    "'card declined'": "'card.*quotation mark",
    "O\u2019Brien": "Brien.*quotation mark",
}
"""Each search has one warning, which matches this pattern."""

ORDINARY_WORDS = "read-timeout --force - order android note O'Brien 'ann' Wróbel"
