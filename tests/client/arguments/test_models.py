"""A message has no field that Pydantic hides, and loses no field of a database row."""

import dataclasses
import importlib
import json
from collections.abc import Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, TypeAliasType

import msgspec
import pydantic
import pytest
import sqlalchemy
from pydantic import Field, PlainSerializer, SecretStr, TypeAdapter, WrapSerializer
from pydantic.dataclasses import dataclass
from pydantic_core import core_schema
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, load_only, mapped_column
from typing_extensions import TypedDict

from replog.client.arguments.values import message_to_text

CARD = "4111"
Masked = Annotated[str, PlainSerializer(lambda _: "***")]
Excluded = Annotated[str, Field(exclude=True)]


class Envelope(msgspec.Struct):
    body: object


# --- Pydantic dataclasses -----------------------------------------------------------------------


class Card(TypedDict):
    type: str
    default: Masked


@dataclasses.dataclass
class Wallet:
    card: Masked


@dataclass
class Signup:
    user: str
    card: str = Field(exclude=True)


@dataclass(slots=True)
class FieldSerializer:
    card: str

    @pydantic.field_serializer("card", when_used="json")
    def mask(self, card):
        return "*" * len(card)


@dataclass
class ModelSerializer:
    card: str

    @pydantic.model_validator(mode="after")
    def accept(self):
        return self

    @pydantic.model_serializer
    def mask(self):
        return {"has_card": True}


@dataclass
class Recursive:
    card: Masked
    previous: Recursive | None = None


class User(pydantic.BaseModel):
    name: str


class StoredUser(User):
    card: str


def mask_in_a_module_named_like_pydantic(_):
    return "***"


mask_in_a_module_named_like_pydantic.__module__ = "pydantic_models"


def with_field(annotation, value):
    kind = type("Event", (), {"__annotations__": {"user": str, "card": annotation}})
    return dataclass(kind)("ann", value)


def with_own_schema(annotation, value):
    def build_schema(cls, source, handler):
        schema = handler(source)
        return core_schema.json_or_python_schema(schema, schema)

    members = {
        "__annotations__": {"card": annotation},
        "__get_pydantic_core_schema__": classmethod(build_schema),
    }
    return dataclass(type("Event", (), members))(value)


HIDING = {
    "exclude": Signup("ann", CARD),
    "annotated exclude": with_field(Excluded, CARD),
    "exclude_if": with_field(Annotated[str, Field(exclude_if=bool)], CARD),
    "field serializer": FieldSerializer(CARD),
    "model serializer": ModelSerializer(CARD),
    "plain serializer": with_field(Masked, CARD),
    "wrap serializer": with_field(Annotated[str, WrapSerializer(lambda _, __: "***")], CARD),
    "secret": with_field(SecretStr, CARD),
    "union": with_field(list[Masked] | None, [CARD]),
    "type alias": with_field(TypeAliasType("Alias", Masked), CARD),
    "typed dict": with_field(Card, {"type": "visa", "default": CARD}),
    "plain dataclass": with_field(tuple[Wallet, Wallet], (Wallet(CARD), Wallet(CARD))),
    "pydantic dataclass": with_field(Signup, Signup("bob", CARD)),
    "untyped": with_field(Any, Signup("bob", CARD)),
    "recursive": Recursive(CARD, Recursive(CARD)),
    "own schema": with_own_schema(Masked, CARD),
    "subclass": with_field(User, StoredUser(name="ann", card=CARD)),
    "subclass in a list": with_field(list[User], [StoredUser(name="ann", card=CARD)]),
    "name of the serializer's module": with_field(
        Annotated[str, PlainSerializer(mask_in_a_module_named_like_pydantic)], CARD
    ),
    "secret number": with_field(pydantic.Secret[int], int(CARD)),
}


@pytest.mark.parametrize("name", HIDING)
def test_pydantic_dataclass_hides_what_pydantic_hides(name):
    event = HIDING[name]
    expected = TypeAdapter(type(event)).dump_python(event, mode="json")
    assert CARD not in str(expected)
    assert json.loads(message_to_text(event)) == expected
    assert json.loads(message_to_text({"events": [event]})) == {"events": [expected]}


def test_plain_subclass_inherits_an_exclusion_and_keeps_its_own_fields():
    @dataclasses.dataclass
    class Invited(Signup):
        by: str = "bob"

    assert message_to_text(Invited("ann", CARD)) == '{"user":"ann","by":"bob"}'


def test_pydantic_dataclass_without_a_hidden_field_is_stored_as_pydantic_dumps_it():
    @dataclass(config={"serialize_by_alias": True})
    class Order:
        times: Sequence[datetime]
        amount: Decimal
        link: pydantic.HttpUrl
        content: pydantic.Base64Str
        count: int = Field(default=1, serialization_alias="n")

        @pydantic.computed_field
        def double(self) -> int:
            return 2 * self.count

    order = Order([datetime(2026, 1, 2, tzinfo=UTC)], Decimal("1.50"), "https://a.example", "YWJj")
    assert message_to_text(order) == (
        '{"times":["2026-01-02T00:00:00Z"],"amount":"1.50","link":"https://a.example/",'
        '"content":"YWJj","n":1,"double":2}'
    )


def test_value_that_pydantic_cannot_dump_is_refused():
    with pytest.raises(ValueError, match="Envelope"):
        message_to_text(with_field(Any, Envelope(1)))


def test_dataclass_of_pydantic_1_omits_what_it_excludes_and_keeps_its_decimals():
    v1 = importlib.import_module("pydantic.v1")

    class Account(v1.BaseModel):
        name: str
        card: str

    @v1.dataclasses.dataclass
    class Login:
        fee: Decimal
        account: Account = v1.Field(exclude={"card"})
        card: str = v1.Field(exclude=True)

    login = Login(Decimal("1.50"), Account(name="ann", card=CARD), CARD)
    assert message_to_text([login]) == '[{"fee":"1.50","account":{"name":"ann"}}]'
    with pytest.raises(TypeError, match="put the Login in a dict"):
        message_to_text(Envelope(login))


@pytest.mark.parametrize("name", HIDING)
def test_struct_reveals_nothing_that_a_pydantic_dataclass_hides(name):
    with pytest.raises(TypeError):
        message_to_text(Envelope(HIDING[name]))


def test_struct_is_refused_only_if_msgspec_would_reveal_a_hidden_field():
    class Model(pydantic.BaseModel):
        signup: Signup

    signup = Signup("ann", CARD)
    with pytest.raises(TypeError, match="put the Signup in a dict"):
        message_to_text(Envelope({"signups": [signup]}))
    assert message_to_text(Envelope(Model(signup=signup))) == '{"body":{"signup":{"user":"ann"}}}'
    assert message_to_text(Envelope(with_field(int, 1))) == '{"body":{"user":"ann","card":1}}'


# --- database rows ------------------------------------------------------------------------------


class Base(DeclarativeBase):
    pass


class Refund(Base):
    """Like a row of SQLModel, this dumps the columns that are loaded, and runs no query."""

    __tablename__ = "refunds"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]
    scan: Mapped[str | None] = mapped_column(deferred=True)
    model_fields_set = frozenset()

    def model_dump(self, *, mode):
        return {name: vars(self)[name] for name in ("id", "cents") if name in vars(self)}


class Invoice(Base):
    """No Pydantic model: its own method reads the attributes, which reloads them."""

    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)

    def model_dump(self, *, mode):
        return {"id": self.id}


class Audited(pydantic.BaseModel, extra="allow"):
    rows: list[Any] = []
    source: Any = Field(default=None, exclude=True)


@dataclass
class AuditedDataclass:
    row: Any = Field(default=None, exclude_if=lambda row: row is None)
    source: Any = Field(default=None, exclude=True)

    @pydantic.field_serializer("row")
    def dump_row(self, row):
        return row.model_dump(mode="json")


@dataclass
class Flattened:
    row: Any

    @pydantic.model_serializer
    def dump_row(self):
        return self.row.model_dump(mode="json")


@pytest.fixture
def session():
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


def commit_refund(session):
    refund = Refund(cents=500)
    session.add(refund)
    session.commit()
    return refund


@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda row: row, id="alone"),
        pytest.param(lambda row: {"row": row}, id="dict"),
        pytest.param(lambda row: Audited(rows=[row]), id="model"),
        pytest.param(lambda row: Audited(refund=row), id="extra field"),
        pytest.param(Envelope, id="struct"),
        pytest.param(AuditedDataclass, id="field serializer"),
        pytest.param(Flattened, id="model serializer"),
        pytest.param(lambda row: with_field(Any, row), id="pydantic dataclass"),
    ],
)
@pytest.mark.parametrize("is_changed", [False, True])
def test_committed_row_is_refused_without_a_query(session, wrap, is_changed):
    refund = commit_refund(session)
    if is_changed:
        refund.cents = 700
    queries = []
    sqlalchemy.event.listen(session.bind, "before_cursor_execute", lambda *_: queries.append(1))
    with pytest.raises(ValueError, match=r"session\.refresh"):
        message_to_text(wrap(refund))
    assert queries == []


def compute_cents(session, refund):
    session.refresh(refund)
    refund.cents = Refund.cents + 1
    session.flush()


def expire_cents(session, refund):
    session.refresh(refund)
    session.expire(refund, ["cents"])


def refresh_only_the_id(session, refund):
    session.refresh(refund, ["id"])


def load_only_the_id(session, _):
    session.scalars(sqlalchemy.select(Refund).options(load_only(Refund.id))).one()


@pytest.mark.parametrize(
    "expire", [compute_cents, expire_cents, refresh_only_the_id, load_only_the_id]
)
def test_row_with_one_expired_column_is_refused_until_it_is_refreshed(session, expire):
    refund = commit_refund(session)
    expire(session, refund)
    with pytest.raises(ValueError, match=r"without cents, .*session\.refresh\(row\)"):
        message_to_text(refund)
    session.refresh(refund)
    assert json.loads(message_to_text(refund)).keys() == {"id", "cents"}


def test_both_remedies_for_a_committed_row_store_its_fields(session):
    refund = commit_refund(session)
    session.refresh(refund)
    assert message_to_text(refund) == '{"id":1,"cents":500}'
    with Session(session.bind, expire_on_commit=False) as other:
        detached = commit_refund(other)
    assert message_to_text(detached) == '{"id":2,"cents":500}'


def test_committed_row_that_reloads_itself_is_stored(session):
    invoice = Invoice()
    session.add(invoice)
    session.commit()
    assert message_to_text(invoice) == '{"id":1}'


def test_row_that_was_never_saved_is_stored():
    assert message_to_text(Refund(cents=500)) == '{"cents":500}'


def test_committed_row_in_an_excluded_field_is_no_obstacle(session):
    assert message_to_text(Audited(source=commit_refund(session))) == '{"rows":[]}'
    assert message_to_text(AuditedDataclass(source=commit_refund(session))) == "{}"


def test_model_with_a_cycle_that_its_serializer_breaks_is_stored():
    class Part(pydantic.BaseModel):
        parents: Annotated[list[Any], PlainSerializer(lambda _: 1)]

    part = Part(parents=[])
    part.parents.append(part)
    assert message_to_text(part) == '{"parents":1}'
