"""An equality also finds an imported cell as its file spelled it."""

import pytest

from replog.query.condition_parser import parse_conditions
from replog.query.field_values import quick_results
from replog.query.json_matching import has_fields

MESSAGES = {
    "english": '{"Amount":"12400.00","@original":{"Amount":"12,400.00"}}',
    "german": '{"Amount":"1200","@original":{"Amount":"1.200"}}',
    "escaped": r'{"Amount":"5","\u0040origin\u0061l":{"Amount":"$5"}}',
    "plain": '{"Amount":"1.2"}',
    "other column": '{"Amount":"7","Fee":"5","@original":{"Fee":"$5"}}',
    "nested": '{"Amount":"8","row":{"@original":{"Amount":"$5"}}}',
}


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["Amount=12400"], {"english"}),
        (["Amount=12,400.00"], {"english"}),
        (['Amount="12,400.00"'], {"english"}),
        (["Amount=12,400.00", "Amount=12,400.00"], {"english"}),
        (["Amount=12,400"], set()),
        (["Amount=1.2"], {"plain"}),
        (['Amount="1.200"'], {"german"}),
        (["Amount=$5"], {"escaped"}),
        (["Amount|=$5", "Amount|=12,400.00", "Amount|=7"], {"escaped", "english", "other column"}),
        (["Amount!=12,400.00"], MESSAGES.keys() - {"english"}),
        (["Amount!=12400"], MESSAGES.keys() - {"english"}),
        (["Amount!=$5"], MESSAGES.keys() - {"escaped"}),
        (["@original.Amount=$5"], {"escaped"}),
        (["Amount^=$"], set()),
        (["Amount<2"], {"plain"}),
    ],
)
def test_condition_finds_the_stored_value_and_only_the_exact_text_of_the_cell(texts, expected):
    [condition] = parse_conditions(texts)
    for name, message in MESSAGES.items():
        assert has_fields(message, [condition]) == (name in expected), name
        assert quick_results(condition, [message]) == [name in expected], name
