"""The digests by which workers compare their payload types."""

import dataclasses
import enum
import importlib.util
import sys
import uuid
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pydantic
import pytest

from consumer import Consumer, Envelope


def status(*names):
    return enum.Enum("Status", {name: name for name in names})


def dataclass(kind, *default):
    return dataclasses.make_dataclass("Change", [("status", kind, *default)])


def struct(kind, *default):
    return msgspec.defstruct("Change", [("status", kind, *default)])


def model(kind, *default):
    return pydantic.create_model("Change", status=(kind, default[0] if default else ...))


def of_event(kind):
    consumer = Consumer("shop", topics=["orders"])

    @consumer.on("changed")
    def handle(event: Envelope[kind], session): ...

    return consumer.handler_table.payload_digests()["changed"]


def of_batch(kind):
    consumer = Consumer("shop", topics=["orders"])

    @consumer.on_batch("changed")
    def handle(events: list[Envelope[kind]], session): ...

    return consumer.handler_table.payload_digests()["changed"]


def of_task(function):
    consumer = Consumer("shop", queues=["orders"])
    consumer.task(type="change")(function)
    return consumer.handler_table.payload_digests()["change"]


def of_argument(kind):
    def change(value: kind): ...

    return of_task(change)


FORMS = {
    "dataclass": dataclass,
    "struct": struct,
    "model": model,
    "typed-dict": lambda kind: TypedDict("Change", {"status": kind}),
    "pydantic-dataclass": lambda kind: pydantic.dataclasses.dataclass(dataclass(kind)),
    "model-in-dataclass": lambda kind: dataclass(list[model(kind)]),
    "dataclass-in-model": lambda kind: model(dataclass(kind) | None),
    "union-of-models": lambda kind: dataclass(model(kind) | pydantic.create_model("Other", n=(int, ...))),
    "keys": lambda kind: dict[kind, int],
}


@pytest.mark.parametrize("digest", [of_event, of_batch, of_argument])
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_new_value_changes_the_digest(digest, form):
    assert digest(form(status("paid"))) == digest(form(status("paid")))
    assert digest(form(status("paid"))) != digest(form(status("paid", "refunded")))
    assert digest(form(Literal["paid"])) != digest(form(Literal["paid", "refunded"]))


@pytest.mark.parametrize("form", [dataclass, struct, model])
def test_only_the_presence_of_a_default_counts(form):
    assert of_event(form(str)) != of_event(form(str, "paid"))
    assert of_event(form(str, str(uuid.uuid4()))) == of_event(form(str, str(uuid.uuid4())))


def test_other_changes_of_a_type():
    kinds = [
        dataclass(int),
        dataclass(int | None),
        dataclass(Annotated[int, msgspec.Meta(le=5)]),
        model(Annotated[int, pydantic.Field(le=5)]),
        model(Annotated[int, pydantic.Field(le=6)]),
        dataclasses.make_dataclass("Change", [("default", int)]),
        dataclasses.make_dataclass("Change", [("default", str)]),
        bytes,
        Any,
    ]
    assert len(set(map(of_event, kinds))) == len(kinds)


def test_changes_of_parameters():
    functions = [lambda a: None, lambda b: None, lambda a, b: None, lambda a, b=1: None]
    assert len(set(map(of_task, functions))) == len(functions)


VALIDATORS = {
    "dataclass": """
import dataclasses
@dataclasses.dataclass
class Change:
    status: str
    def __post_init__(self):
        assert self.status in STATUSES
""",
    "model": """
import pydantic
class Change(pydantic.BaseModel):
    status: str
    @pydantic.model_validator(mode="after")
    def check(self):
        assert self.status in STATUSES
""",
}


@pytest.mark.parametrize("source", VALIDATORS.values(), ids=VALIDATORS)
def test_changed_validator_changes_the_digest(source, tmp_path, monkeypatch):
    def release(name, *statuses):
        path = tmp_path / f"{name}.py"
        path.write_text(source.replace("STATUSES", repr(statuses)))
        spec = importlib.util.spec_from_file_location("shop_types", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "shop_types", module)
        spec.loader.exec_module(module)
        return of_event(module.Change)

    assert release("first", "paid") == release("replica", "paid") != release("second", "paid", "refunded")


def test_computed_field_of_a_base_class_changes_the_digest(tmp_path, monkeypatch):
    """An old worker refuses a job with that field, although the schema for validation omits it."""

    def release(name, body):
        path = tmp_path / f"{name}.py"
        path.write_text(f"import pydantic\nclass Base(pydantic.BaseModel):\n    {body}")
        spec = importlib.util.spec_from_file_location("shop_base", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "shop_base", module)
        spec.loader.exec_module(module)
        return of_argument(pydantic.create_model("Change", __base__=module.Base, __module__=__name__))

    computed = "@pydantic.computed_field\n    def label(self) -> str: ..."
    assert release("first", "pass") == release("replica", "pass") != release("second", computed)


def test_type_without_a_schema_has_a_digest():
    class Change(pydantic.BaseModel):
        status: str

        @classmethod
        def __get_pydantic_json_schema__(cls, *_):
            raise RuntimeError

    assert of_event(Change)
