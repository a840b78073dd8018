"""The patterns and the tokens that find a number, compared with `Decimal`."""

import json
from decimal import Decimal
from itertools import product
from random import Random
from uuid import UUID

import pytest

from replog.query.condition_parser import parse_conditions
from replog.query.numbers import plain_form
from replog.storage.reading import substring
from replog.storage.search.field_table import indexed_text, search_terms, token_hashes
from replog.storage.search.number_search import number_patterns


def random_number(random):
    digits = "".join(random.choices("0012345", k=random.randint(1, 12)))
    return Decimal(f"{random.choice('+-')}{digits}e{random.randint(-8, 8)}")


def random_spelling(random, number):
    """Return a JSON value in which the dot has moved, and zeros or an escape may be added."""
    exponent = random.choice([0, random.randint(-14, 14)])
    text = f"{number.scaleb(-exponent):f}"
    if random.random() < 0.3:
        text += "00" if "." in text else ".0"
    is_string = random.random() < 0.4
    if exponent:
        forms = ["+d", "+04d"] if is_string else ["+d", "+04d", "d"]
        text += f"{random.choice('eE')}{exponent:{random.choice(forms)}}"
    if is_string and plain_form(f"+{text}") and random.random() < 0.5:
        text = f"+{text}"
    if is_string and random.random() < 0.3:
        character = random.choice(text)
        text = text.replace(character, f"\\u{ord(character):04x}")
    return f'"{text}"' if is_string else text


def is_selected(message, number):
    line = json.dumps({"id": 1, "message": message}).encode() + b"\n"
    return any(pattern.search(line) for pattern in number_patterns(line, number))


@pytest.mark.parametrize("has_strstr", [True, False])
def test_scan_and_index_find_a_number_in_any_spelling(monkeypatch, has_strstr):
    if not has_strstr:
        monkeypatch.setattr(substring, "_short_strstr", None)
    random = Random(0)
    for _ in range(600):
        number = random_number(random)
        where = parse_conditions([f"n={number:f}"])
        [term] = search_terms(where, None)
        for form in ('{"n":%s}', '{"n": [%s, 7]}', '{"n":\n%s\n}'):
            message = form % random_spelling(random, number)
            assert is_selected(message, plain_form(f"{number:f}")), (number, message)
            hashes = set().union(*token_hashes([indexed_text(message, None)]))
            assert not hashes.isdisjoint(term), (number, message)


@pytest.mark.parametrize(
    "text", ["0E+2", "0e-2", "5e+4", "-2.50E+4", "4.8213e+4", "482917.3645E+4"]
)
def test_number_is_found_with_any_one_character_escaped(text):
    for position, character in enumerate(text):
        spelling = f"{text[:position]}\\u{ord(character):04X}{text[position + 1 :]}"
        assert is_selected(f'{{"n":"{spelling}"}}', plain_form(text)), spelling


@pytest.mark.parametrize("text", ["+0.00", "+5.0", "+0.07", "+50.00", "+1200.50", "+482917.3645"])
def test_scan_and_index_find_an_amount_with_a_plus_sign(text):
    message = f'{{"n":"{text}"}}'
    assert is_selected(message, f"{Decimal(text).normalize():f}")
    [term] = search_terms(parse_conditions([f"n={text[1:]}"]), None)
    assert not set().union(*token_hashes([message])).isdisjoint(term)


@pytest.mark.parametrize("digits", ["1", "5", "-5", "11", "12", "-25"])
def test_round_number_is_found_with_every_exponent(digits):
    for scale, exponent in product([*range(-11, 12, 2), -2, 0, 4], range(-12, 13)):
        number = Decimal(digits).scaleb(scale)
        mantissa = f"{number.scaleb(-exponent).normalize():f}"
        paddings = ["", "0", "00"] if "." in mantissa else ["", ".0", ".00"]
        signs = ["-"] * (exponent <= 0) + ["+", ""] * (exponent >= 0)
        for padding, letter, sign, width in product(paddings, "eE", signs, (1, 2, 3)):
            text = f"{mantissa}{padding}{letter}{sign}{abs(exponent):0{width}}"
            value = f'"{text}"' if sign and width == 2 else text
            assert is_selected(f'{{"n":{value}}}', plain_form(f"{number:f}")), value


def test_hexadecimal_ids_cost_a_round_number_no_pass_of_a_pattern():
    random = Random(0)
    ids = [str(UUID(int=random.getrandbits(128))) for _ in range(2000)]
    messages = [json.dumps({"id": one, "upper": one.upper()}) for one in ids]
    lines = "".join(json.dumps({"message": text}) + "\n" for text in messages).encode()
    for number in ("50000", "1200", "0.05", "1000000"):
        assert not list(number_patterns(lines, number))


def test_number_is_found_after_any_count_of_longer_numbers():
    for count in range(40):
        others = ", ".join(["48213"] * count)
        assert is_selected(f'{{"others":[{others}],"n":4821}}', "4821")
        assert not is_selected(f'{{"others":[{others}],"n":4822}}', "4821")


@pytest.mark.parametrize("number", ["0", "5", "100", "4821", "50000"])
def test_hexadecimal_ids_are_not_taken_for_exponents(number):
    message = json.dumps({"id": "a5e4", "request": "48210e12-1e2a-45e4-80e1-1e25e40e1210"})
    assert not is_selected(message, number)
