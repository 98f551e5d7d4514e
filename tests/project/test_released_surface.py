"""Programs, dashboards and alerts written for a release keep working.

`released/api.txt` lists each public callable with its parameters and each command with its options. Add to it with each
new public name, because the API reference is generated from it.
`released/names.json` lists the other released names. Add to it at each release. Never remove an entry from either file.
Its Redis keys and JSON fields come from running `tests.project.released_scenario` with the release's packages.
"""

import ast
import inspect
import json
import pkgutil
import re
from pathlib import Path

import pydantic
import pytest

import consumer.tables
import outbox.errors
import outbox.tables
from consumer.dashboard.app import create_app
from consumer.settings import ConsumerSettings
from outbox.metrics import METRICS
from outbox.settings import DashboardSettings
from tests.project.released_scenario import Scenario
from tests.support import cached_cli
from tests.support.paths import ROOT

RELEASED = Path(__file__).with_name("released")
NAMES = json.loads((RELEASED / "names.json").read_text())
API = {
    name.strip(): parameters.split()
    for name, parameters in (line.split("|") for line in (RELEASED / "api.txt").read_text().splitlines())
}


@pytest.fixture(scope="module")
def sources():
    return [file.read_text() for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py")]


@pytest.mark.parametrize("name", [name for name in API if ":" in name])
def test_callable_accepts_its_released_parameters(name):
    target, released = pkgutil.resolve_name(name), API[name]
    assert callable(target)
    if inspect.isclass(target) and not released:
        return  # enums, protocols and plain exceptions have no signature of their own
    if inspect.isclass(target) and issubclass(target, pydantic.BaseModel):
        assert set(released) <= target.model_fields.keys()
        return
    parameters = [each for each in inspect.signature(target).parameters.values() if each.name != "self"]
    assert set(released) <= {each.name for each in parameters}
    positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
    assert positional[: len(released)] == released[: len(positional)]
    assert [each.name for each in parameters if each.name not in released and each.default is each.empty] == []


@pytest.mark.parametrize("name", [name for name in API if ":" not in name])
def test_command_accepts_its_released_options(name):
    program, *path = name.split()
    command = cached_cli.get_command(pkgutil.resolve_name(f"{program}.cli:app"))
    for word in path:
        command = command.commands[word]
    assert set(API[name]) <= {"--help", *(option for each in command.params for option in each.opts)}


def test_exported_and_documented_names_are_listed():
    """The API reference declares every name internal that `api.txt` omits."""
    modules = ("outbox", "outbox.testing", "consumer", "consumer.background", "consumer.flask", "consumer.testing")
    names = {f"{module}:{name}" for module in modules for name in pkgutil.resolve_name(module).__all__}
    errors = [name for name, value in vars(outbox.errors).items() if inspect.isclass(value)]
    names |= {f"outbox.errors:{name}" for name in errors if not name.startswith("_")}
    methods = inspect.getmembers(consumer.Consumer, inspect.isfunction)
    names |= {f"consumer:Consumer.{name}" for name, _ in methods if not name.startswith("_")}
    manual = "".join(page.read_text() for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")))
    for module, imported in re.findall(r"^ *from ((?:outbox|consumer)\b[\w.]*) import ([\w, ]+)", manual, re.MULTILINE):
        names |= {f"{module}:{name.split()[0]}" for name in imported.split(",")}
    names |= {":".join(found) for found in re.findall(r"^::: ([\w.]+)\.(\w+)$", manual, re.MULTILINE)}
    submodules = {name.partition(":")[0] for name in API}
    assert {name for name in names - API.keys() if name.replace(":", ".") not in submodules} == set()


@pytest.mark.parametrize(
    ("module", "released", "current"),
    [
        ("consumer.dead_letters", "Chosen", "SelectedDeadLetters"),
        ("consumer.dead_letters", "Kept", "SkipReason"),
        ("outbox.telemetry", "WaitedInVain", "ReplicaWaitTimedOut"),
    ],
)
def test_renamed_class_keeps_its_released_name(module, released, current):
    assert pkgutil.resolve_name(f"{module}:{released}") is pkgutil.resolve_name(f"{module}:{current}")


def test_released_loggers_exist(sources):
    assert set(NAMES["loggers"]) <= set(re.findall(r'Logger\("([\w.]+)"\)', "".join(sources)))


def test_logger_names_do_not_depend_on_the_module_layout(sources):
    assert not any("Logger(__name__)" in source for source in sources)


def action_expressions(source):
    """Yield each value of an "action" key, and each argument for an `action` parameter of the module's functions."""
    nodes = list(ast.walk(ast.parse(source)))
    parameters = {
        node.name: [each.arg for each in node.args.args if each.arg != "self"]
        for node in nodes
        if isinstance(node, ast.FunctionDef)
    }
    for node in nodes:
        if isinstance(node, ast.Dict):
            keys = [getattr(key, "value", None) for key in node.keys]
            values = dict(zip(keys, node.values, strict=True))
        elif isinstance(node, ast.Call):
            function = ast.unparse(node.func).rpartition(".")[2]
            values = dict(zip(parameters.get(function, ()), node.args, strict=False))
        else:
            continue
        if "action" in values:
            yield values["action"]


@pytest.mark.long
def test_released_log_actions_exist(sources):
    """Words such as "paused" and "batch" have other uses, so a string counts only where it is an action."""
    expressions = [each for source in sources if '"action":' in source for each in action_expressions(source)]
    actions = {each.value for each in expressions if isinstance(each, ast.Constant)}
    assert set(NAMES["log_actions"]) - actions == set()


def test_released_metrics_keep_their_type_and_labels():
    assert set(NAMES["metrics"]) <= {f"{each.name} {each.kind} {','.join(each.labels)}".strip() for each in METRICS}


def test_released_tables_exist():
    tables = {table.name for module in (outbox.tables, consumer.tables) for table in module.metadata().tables.values()}
    assert set(NAMES["tables"]) <= tables


def test_released_environment_variables_exist():
    variables = {kind.variable(field) for kind in (DashboardSettings, ConsumerSettings) for field in kind.model_fields}
    assert set(NAMES["variables"]) <= variables


def test_released_dashboard_routes_exist():
    app = create_app(DashboardSettings(database_url="postgresql://unused/db", redis_url="redis://unused"), "t" * 32)
    rules = app.url_map.iter_rules()
    routes = {f"{method} {re.sub('<.*?>', '*', rule.rule)}" for rule in rules for method in rule.methods}
    assert set(NAMES["routes"]) <= routes


@pytest.mark.long
def test_released_redis_keys_and_json_fields_exist(database_url, redis_url, prefix):
    scenario = Scenario(database_url, redis_url, prefix)
    scenario.run()
    assert set(NAMES["redis_keys"]) - scenario.redis_keys == set()
    lost = {command: set(fields) - scenario.json_fields[command] for command, fields in NAMES["json_fields"].items()}
    assert {command: fields for command, fields in lost.items() if fields} == {}


def test_every_released_json_command_has_recorded_fields():
    assert {name for name, options in API.items() if "--json" in options} <= NAMES["json_fields"].keys()
