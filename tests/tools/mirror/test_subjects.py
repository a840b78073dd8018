"""The mapping between topics and NATS subjects."""

from urllib.parse import unquote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.tools.mirror.jetstream import topic_to_subject

TOPICS = st.text(
    st.characters(exclude_categories=("Cs", "Cc"), exclude_characters="*")
    | st.sampled_from(". %>"),
    min_size=1,
)


@pytest.mark.parametrize(
    ("topic", "subject"),
    [
        (None, "orders"),
        ("order-17", "orders.order-17"),
        ("eu.kyiv.17", "orders.eu.kyiv.17"),
        ("замовлення", "orders.замовлення"),
        ("two words", "orders.two%20words"),
        ("100%", "orders.100%25"),
        ("a>b", "orders.a%3Eb"),
        (".a..b.", "orders.%2Ea.%2Eb%2E"),
    ],
)
def test_topics_map_to_readable_subjects(topic, subject):
    assert topic_to_subject("orders", topic) == subject


@given(TOPICS)
def test_every_topic_maps_to_a_distinct_valid_subject(topic):
    subject = topic_to_subject("orders", topic)
    assert unquote(subject.removeprefix("orders.")) == topic
    parts = subject.split(".")
    assert all(parts)
    assert not set(subject) & set("*>")
    assert not any(character.isspace() for character in subject)
