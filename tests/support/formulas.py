"""Messages with and without spreadsheet formulas, for each writer of CSV."""

import json

GUARDED_CELLS = {
    "=1+1": "'=1+1",
    "\t=1": "'\t'=1",
    " @a": "' @a",
    "-1+1": "'-1+1",
    "a;=1": "a;'=1",
    "a; =1": "a; '=1",
    "a\n=1+1\nb": "a\n'=1+1\nb",
    "a\t+1+1\tb": "a\t'+1+1\tb",
    "a;+A1": "a;'+A1",
    "a;-1+1;b": "a;'-1+1;b",
    "a;-1,5+A1;b": "a;'-1,5+A1;b",
    'a;"=1+1;b': "a;\"'=1+1;b",
    'a;+A1&"&A2;b': "a;'+A1&\"&A2;b",
    '{"note":"a;@SUM(A1)"}': '{"note":"a;\'@SUM(A1)"}',
}
"""The cell for each message that has a formula, with one of the separators."""

_EVENT = {"@timestamp": "2026-03-14", "phone": "+49 30 1", "deltas": [-1, -2.5e-7, "-x"]}

HARMLESS_TEXTS = [
    "-1.5",
    "a;-1;b",
    "a; -b",
    "\n{}",
    "items:\n  - a\n  - b",
    '{"note":"Visa;+fee"}',
    '{"note":"Visa;+Gebühr 2.50","n":1}',
    "[\n-1, -2,\n-3]",
    *(json.dumps(_EVENT, indent=indent) for indent in (0, 2, "\t")),
]
