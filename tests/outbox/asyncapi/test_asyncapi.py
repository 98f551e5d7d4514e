"""``outbox asyncapi``: the schemas, what the document states about consumers, and the command."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any

import pydantic
import pytest

from consumer import Consumer
from outbox import EventType, SettingsError
from outbox.asyncapi.document import build_document
from tests.outbox.asyncapi import field_types, sample
from tests.support import forkserver, npm
from tests.support.django_project import DjangoProject
from tests.support.paths import ROOT
from tests.support.snippets import shown


@cache
def document() -> dict[str, Any]:
    return json.loads(json.dumps(build_document({"sample": sample}), allow_nan=False))


def module(**variables: object) -> ModuleType:
    created = ModuleType("created")
    vars(created).update(variables)
    return created


def test_documented_module_gives_the_documented_output() -> None:
    page = "docs/reference/asyncapi.md"
    events = module()
    exec(compile(shown(page, "events"), page, "exec", dont_inherit=True), vars(events))  # noqa: S102  # our own page
    assert build_document({"shop.events": events}) == json.loads(shown(page, "document"))


def test_schemas_accept_encoded_payloads_and_reject_altered_ones() -> None:
    from jsonschema import Draft7Validator  # slow to import

    root = Draft7Validator(document())
    for type, (_, value, (old, new)) in sample.CASES.items():
        validator = root.evolve(schema=document()["channels"]["shop/all"]["messages"][type]["payload"])
        text = sample.DECLARATIONS[type](value).data.decode()
        assert validator.is_valid(json.loads(text)), type
        assert not validator.is_valid(json.loads(text.replace(old, new))), type


@pytest.mark.parametrize("field", field_types.FIELDS)
def test_event_is_valid_by_its_schema(field: str) -> None:
    from jsonschema import Draft7Validator

    cases = list(field_types.declared(field))
    assert cases
    for declaration, data in cases:
        printed = json.loads(json.dumps(build_document({"a": module(DECLARED=declaration)}), allow_nan=False))
        schema = printed["channels"]["fields"]["messages"][declaration.type]["payload"]
        Draft7Validator.check_schema(schema)
        Draft7Validator(printed).evolve(schema=schema).validate(json.loads(data))


@pytest.mark.parametrize(
    ("kind", "invalid"),
    [
        (field_types.Tier, 2),
        (field_types.Day, "MONDAY"),
        (dict[field_types.Color, int], {"blue": 1}),
        (dict[field_types.Tier, int], {"1": "a"}),
        (Annotated[str, pydantic.Field(pattern=r"^[a-z_-]{2,3}(?:\.x|y)$")], "a"),
        (Annotated[int, pydantic.Field(multiple_of=5)], 7),
        (Path, 1),
        (field_types.Link, {"$ref": 1}),
    ],
)
def test_schema_keeps_the_constraints_that_hold(kind: Any, invalid: Any) -> None:
    from jsonschema import Draft7Validator

    printed = build_document({"a": module(DECLARED=EventType("t", "e", field_types.CLASSES["model"](kind)))})
    schema = printed["channels"]["t"]["messages"]["e"]["payload"]
    assert not Draft7Validator(printed).evolve(schema=schema).is_valid({"value": invalid})


def test_components_list_each_declaration_under_a_valid_key() -> None:
    declarations = module(A=EventType("a/b", "c d", int), B=EventType("a/b", "c:d", int))
    assert build_document({"a": declarations})["components"]["messages"] == {
        "a_b.c_d": {"$ref": "#/channels/a~1b/messages/c%20d"},
        "a_b.c_d_2": {"$ref": "#/channels/a~1b/messages/c:d"},
    }


def test_message_has_the_docstring_and_the_formats_of_its_payload() -> None:
    messages = document()["channels"]["orders"]["messages"]
    order = messages["placed"]["payload"]
    assert order["description"] == sample.Order.__doc__
    assert order["properties"]["at"]["anyOf"][0] == {"type": "string", "format": "date-time"}
    assert messages["scanned"] == {"name": "scanned", "payload": {"type": "string", "format": "binary"}}
    assert messages["noted"] == {"name": "noted"}


def test_operations_state_only_what_is_known() -> None:
    operations = document()["operations"]
    received = {name: [each["$ref"].split("/")[-1] for each in found["messages"]] for name, found in operations.items()}
    assert received == {
        "audit:orders": ["placed", "scanned", "audit:*", "audit:paid"],
        "loyalty:orders": ["placed"],
        "loyalty:payments": [f"loyalty:{type}" for type in sorted(sample.loyalty.copies[0].types)],
        "loyalty:loyalty:*": ["loyalty:paid"],
        "mail:queue/mail": ["mail:send"],
    }
    assert {operation["action"] for operation in operations.values()} == {"receive"}
    assert document()["channels"]["loyalty:*"]["address"] is None


def test_declarations_conflict_only_if_their_schemas_differ() -> None:
    def declaring(field: type) -> ModuleType:
        return module(PAID=EventType("orders", "paid", dataclasses.make_dataclass("Paid", [("total", field)])))

    build_document({"a": declaring(int), "b": declaring(int)})
    with pytest.raises(SettingsError, match="a:PAID and b:PAID"):
        build_document({"a": declaring(int), "b": declaring(str)})


def test_consumers_conflict_only_if_they_are_different_objects() -> None:
    build_document({"a": module(audit=sample.audit), "b": module(audit=sample.audit)})
    with pytest.raises(SettingsError, match="a:audit and b:audit"):
        build_document({"a": module(audit=sample.audit), "b": module(audit=Consumer("audit", topics=["other"]))})


def test_lazy_objects_are_not_evaluated() -> None:
    class Lazy:
        __class__ = property(lambda _: pytest.fail("evaluated"))

    build_document({"a": module(lazy=Lazy(), PLACED=sample.PLACED)})


_PARSE = """
new (require("@asyncapi/parser").Parser)().parse(require("fs").readFileSync(0, "utf8")).then(result => {
    const problems = result.diagnostics.filter(each => each.severity < 2).map(each => `${each.path}: ${each.message}`)
    console.log(JSON.stringify([problems, result.document?.components().messages().length]))
})
"""


@pytest.mark.extended
def test_document_is_valid_by_the_official_parser(tmp_path: Path) -> None:
    fields = {each.type: each for field in field_types.FIELDS for each, _ in field_types.declared(field)}
    printed = build_document({"sample": sample, "fields": module(**fields)})
    npm.install("@asyncapi/parser@3.6.6", tmp_path)
    output = subprocess.check_output(["node", "-e", _PARSE], input=json.dumps(printed), cwd=tmp_path, text=True)
    assert json.loads(output) == [[], len(printed["components"]["messages"])]


def run(directory: Path, *modules: str, hash_seed: int | None = None) -> subprocess.CompletedProcess[str]:
    """Run the command without any setting. A hash seed needs a new interpreter."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": str(hash_seed or 0)}
    start = forkserver.run if hash_seed is None else subprocess.run
    command = [sys.executable, "-P", "-m", "outbox", "asyncapi", *modules]
    return start(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


NOISY = """
import atexit, os
from outbox import EventType
print("noise")
os.write(1, b"noise")
atexit.register(print, "noise")
PINGED = EventType("pings", "pinged", int)
"""


@pytest.mark.long
def test_output_is_stable_and_contains_only_the_document(tmp_path: Path) -> None:
    modules = ["noisy", sample.__name__]
    outputs = set()
    for hash_seed in range(3):
        directory = tmp_path / str(hash_seed)
        directory.mkdir()
        (directory / "noisy.py").write_text(NOISY)
        modules.reverse()
        result = run(directory, *modules, hash_seed=hash_seed)
        assert result.stderr.count("noise") == 3, result.stderr
        outputs.add(result.stdout)
    (output,) = outputs
    assert json.loads(output)["channels"].keys() == {"pings", *document()["channels"]}


@pytest.mark.long
@pytest.mark.parametrize(
    ("argument", "source", "code", "message"),
    [
        ("missing", "", 1, "there is no module 'missing'"),
        ("events", "", 1, "has no EventType or Consumer"),
        ("events", "1 / 0", 1, "cannot import 'events': ZeroDivisionError"),
        ("events", "raise SystemExit(0)", 1, "cannot import 'events'"),
        ("events.py", "", 2, "is not a module name"),
    ],
)
def test_unusable_module_is_reported(tmp_path: Path, argument: str, source: str, code: int, message: str) -> None:
    (tmp_path / "events.py").write_text(source)
    result = run(tmp_path, argument)
    assert (result.returncode, result.stdout) == (code, "")
    assert message in result.stderr


@pytest.mark.long
def test_manage_py_describes_a_module_that_needs_django(
    tmp_path: Path, database_url: str, redis_url: str, prefix: str
) -> None:
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.write("apps/shop/events.py", "from django.apps import apps\napps.check_models_ready()" + NOISY)
        output = project.manage("outbox", "asyncapi", "shop.events").stdout
    assert list(json.loads(output)["channels"]) == ["pings"]
