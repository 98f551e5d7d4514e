"""Programs, scripts and alerts that follow the current manual keep working.

`released/api.txt` lists each public name with its parameters and each command with its options. The API reference's
list of modules is generated from it. `released/names.json` lists the manual's other names. An entry leaves either file
only with a row in the changelog's table of removed names.

The Redis keys and JSON fields come from running `tests.project.released_scenario`. The keys are stored data, so none
is ever removed. `tests/faults/test_upgrade.py` migrates the data of every release.

Only a new class or function fails a test if it is not listed. Before a release, add the other names of its changelog:
parameters, commands, options, variables, metrics, log actions and the JSON fields that the scenario prints.
"""

import ast
import inspect
import json
import pkgutil
import re
from pathlib import Path
from typing import get_args

import pydantic
import pytest

import consumer.tables
import outbox.errors
import outbox.tables
from consumer.settings import ConsumerSettings
from outbox.metrics import METRICS
from outbox.settings import DashboardSettings
from outbox.telemetry import Measurement
from tests.project.released_scenario import Scenario
from tests.support import cached_cli
from tests.support.paths import ROOT

RELEASED = Path(__file__).with_name("released")
NAMES = json.loads((RELEASED / "names.json").read_text())
API = {
    name.strip(): parameters.split()
    for name, parameters in (line.split("|") for line in (RELEASED / "api.txt").read_text().splitlines())
}
#: Names that the manual teaches without their full path, with its words.
TAUGHT_IN_PROSE = {
    "outbox.doctor:dangerous": "`examine` and `dangerous` from `outbox.doctor`",
    "outbox.doctor:examine": "`examine` and `dangerous` from `outbox.doctor`",
    "outbox.jobs:state": "`jobs.state`",
}
#: The types of the arguments and results of taught names.
TYPES = {
    "consumer.testing:Failed",
    "consumer.testing:Result",
    "consumer.testing:Unfinished",
    "outbox.doctor:Finding",
    "outbox.doctor:Limits",
    "outbox.jobs:JobState",
    "outbox.relay:Counts",
    "outbox.settings:DashboardSettings",
    "outbox.settings:Settings",
    "outbox.telemetry:Durations",
    "outbox.telemetry:Measurement",
    "outbox.telemetry:Observer",
    "outbox.testing:CapturedEvents",
    "outbox.transport:ListTransport",
    "outbox.transport:Router",
}


@pytest.fixture(scope="module")
def manual():
    """The manual, without the list of modules that is generated from `api.txt`."""
    text = "".join(page.read_text() for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")))
    return re.sub(r"<!-- generated: public-modules -->.*?<!-- end -->", "", text, flags=re.DOTALL)


@pytest.fixture(scope="module")
def sources():
    return [file.read_text() for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py")]


@pytest.mark.parametrize("name", [name for name in API if ":" in name])
def test_callable_accepts_its_released_parameters(name):
    target, released = pkgutil.resolve_name(name), API[name]
    if not inspect.isroutine(target) and not released:
        return  # a type that applications do not construct, or that has no signature of its own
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


def shown_paths(manual):
    """Return the names that the manual imports, or shows with their module, as in `outbox.jobs.enqueue`."""
    names = set()
    for module, imported in re.findall(r"from ((?:outbox|consumer)\b[\w.]*) import ([\w, ]+)", manual):
        names |= {f"{module}:{name.split()[0]}" for name in imported.split(",")}
    for module, name in re.findall(r"(?:`|::: )((?:outbox|consumer)(?:\.\w+)*)\.(\w+)", manual):
        target = getattr(pkgutil.resolve_name(module), name, None)
        if callable(target):  # not a module, a logger or a column
            names.add(f"{module}:{name}")
    return names


def test_exported_and_documented_names_are_listed(manual):
    """The API reference declares every name internal that `api.txt` omits."""
    modules = ("outbox", "outbox.testing", "consumer", "consumer.background", "consumer.testing")
    names = {f"{module}:{name}" for module in modules for name in pkgutil.resolve_name(module).__all__}
    errors = [name for name, value in vars(outbox.errors).items() if inspect.isclass(value)]
    names |= {f"outbox.errors:{name}" for name in errors if not name.startswith("_")}
    methods = inspect.getmembers(consumer.Consumer, inspect.isfunction)
    names |= {f"consumer:Consumer.{name}" for name, _ in methods if not name.startswith("_")}
    names |= shown_paths(manual)
    submodules = {name.partition(":")[0] for name in API}
    assert {name for name in names - API.keys() if name.replace(":", ".") not in submodules} == set()


def test_listed_names_are_taught_or_are_types_of_taught_ones(manual):
    listed = {re.match(r"[\w.]+:\w+", name)[0] for name in API if ":" in name}
    errors = (ROOT / "docs/reference/errors.md").read_text()
    taught = shown_paths(manual) | {f"outbox.errors:{word}" for word in re.findall(r"\w+", errors)}
    assert all(words in manual for words in TAUGHT_IN_PROSE.values())
    measurements = {f"outbox.telemetry:{kind.__name__}" for kind in get_args(Measurement)}
    assert listed - taught - measurements == TAUGHT_IN_PROSE.keys() | TYPES


@pytest.mark.parametrize("kind", ["loggers", "log_actions", "metrics", "tables", "variables"])
def test_other_listed_names_are_in_the_manual(manual, kind):
    quoted = set(re.findall(r"""(?<=[`"])[\w.]+(?=[`"])""", manual))
    assert {entry.split()[0] for entry in NAMES[kind]} - quoted == set()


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


@pytest.mark.long
def test_released_redis_keys_and_json_fields_exist(database_url, redis_url, prefix):
    scenario = Scenario(database_url, redis_url, prefix)
    scenario.run()
    assert set(NAMES["redis_keys"]) - scenario.redis_keys == set()
    lost = {command: set(fields) - scenario.json_fields[command] for command, fields in NAMES["json_fields"].items()}
    assert {command: fields for command, fields in lost.items() if fields} == {}


def test_every_released_json_command_has_recorded_fields():
    assert {name for name, options in API.items() if "--json" in options} <= NAMES["json_fields"].keys()
