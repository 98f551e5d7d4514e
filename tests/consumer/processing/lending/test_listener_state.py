"""The listeners of each commit and rollback find the state that they find in a direct call."""

import json
import random
from collections import OrderedDict, defaultdict, deque
from contextlib import suppress

import pytest
from sqlalchemy import exc
from sqlalchemy.event import listen
from sqlalchemy.orm import sessionmaker

from tests.consumer.processing.application import Application
from tests.support.bank import Note, Wallet


class Tracker:
    """An add-on's own class for its work."""

    def __init__(self):
        self.files = []

    def __iter__(self):
        return iter(self.files)

    def add(self, name):
        self.files.append(name)

    def clear(self):
        self.files.clear()


#: How to create a container, add a name to it, and list its names.
CONTAINERS = {
    "list": (list, list.append, sorted),
    "deque": (deque, deque.append, sorted),
    "set": (set, set.add, sorted),
    "dict": (dict, lambda work, name: work.update({name: "path"}), sorted),
    "ordered": (OrderedDict, lambda work, name: work.update({name: {"size": 1}}), sorted),
    "nested": (
        lambda: defaultdict(list),
        lambda work, name: work[len(name)].append(name),
        lambda work: sorted(name for names in work.values() for name in names),
    ),
    "tracker": (Tracker, Tracker.add, sorted),
}


class Files:
    """Collects the names of new notes, and takes them at the next commit or rollback, as a file field does."""

    def __init__(self, kind, *, in_info=True, in_flush=True, removal="deletes", rollback="after_rollback"):
        self._create, self._add, self._names = CONTAINERS[kind]
        self._owner = (lambda session: session.info) if in_info else vars
        self._in_flush = in_flush
        self._removal = removal
        self._rollback = rollback
        self.kept = []
        self.undone = []

    def listen(self, session):
        listen(session, "after_commit", lambda _: self.kept.append(self._take(session)))
        if self._rollback == "after_transaction_end":
            listen(session, self._rollback, self._after_end)
        else:
            listen(session, self._rollback, lambda *_: self._undo(session))
        if self._in_flush:
            listen(session, "before_flush", self._before_flush)

    def add(self, session, name):
        if not self._in_flush:
            self._remember(session, name)
        session.add(Note(body=name))

    def _before_flush(self, session, *_):
        for note in session.new:
            if isinstance(note, Note):
                self._remember(session, note.body)

    def _after_end(self, session, transaction):
        if transaction.nested or not transaction.parent:
            self._undo(session)

    def _undo(self, session):
        self.undone += [(name, session.info["request"]["user"]) for name in self._take(session)]

    def _remember(self, session, name):
        owner = self._owner(session)
        if owner.get("files") is None:
            owner["files"] = self._create()
        self._add(owner["files"], name)

    def _take(self, session):
        owner = self._owner(session)
        if owner.get("files") is None:
            return []
        names = self._names(owner["files"])
        if self._removal == "clears":
            owner["files"].clear()
        elif self._removal == "replaces":
            owner["files"] = self._create()
        elif self._removal == "unsets":
            owner["files"] = None
        else:
            del owner["files"]
        return names


def perform(session, files, steps):
    files.listen(session)
    session.info["request"] = {"user": "ada"}
    session.begin()
    for number, step in enumerate(steps):
        savepoint = session.get_nested_transaction()
        match step:
            case "add":
                files.add(session, f"n{number}")
            case "savepoint":
                session.begin_nested()
            case "release" | "rollback_to":
                if savepoint:
                    savepoint.commit() if step == "release" else savepoint.rollback()
            case "duplicate":
                with suppress(exc.IntegrityError), session.begin_nested():
                    files.add(session, f"n{number}")
                    session.add(Wallet(id=1, balance=0))
            case "failed_commit":
                files.add(session, f"n{number}")
                session.add(Wallet(id=1, balance=0))
                with pytest.raises(exc.IntegrityError):
                    session.commit()
                session.rollback()
            case _:
                getattr(session, step)()


def generate(seed, endings):
    """Return the options of `Files`, and steps that end with a commit."""
    chance = random.Random(seed)
    options = {
        "kind": chance.choice([kind for kind in CONTAINERS if kind != "tracker"]),
        "in_info": chance.random() < 0.5,
        "in_flush": chance.random() < 0.5,
        "removal": chance.choice(["clears", "replaces", "unsets", "deletes"]),
        "rollback": chance.choice(["after_rollback", "after_soft_rollback", "after_transaction_end"]),
    }
    choices = ["add"] * 4 + ["flush", "flush", "commit", "commit", *endings]
    return options, [*chance.choices(choices, k=14), "commit"]


def seeds(quick):
    return [range(quick), pytest.param(range(quick, 100), marks=pytest.mark.extended)]


@pytest.fixture(params=["psycopg", "asyncpg"])
def app(request, bank):
    return Application(bank, request.param)


@pytest.fixture
def oracle(bank):
    """Return a function that performs steps in a direct call."""
    factory = sessionmaker(bank.engine())

    def oracle(options, steps):
        files = Files(**options)
        with factory() as session:
            perform(session, files, steps)
        return files

    return oracle


def handle(app, cases, *, fail=False):
    """Perform each case in a handler, and return the outcomes and what the listeners saw."""
    seen = [Files(**options) for options, _ in cases]

    def handler(files, steps):
        def work(_event):
            with app.Session() as session:
                perform(session, files, steps)
            assert not fail

        return work

    return app.run(*(handler(files, steps) for files, (_, steps) in zip(seen, cases, strict=True))), seen


@pytest.mark.long
@pytest.mark.parametrize("numbers", seeds(20))
def test_listeners_see_what_they_see_in_a_direct_call(app, oracle, numbers):
    endings = ["rollback", "failed_commit", "close", "savepoint", "release", "rollback_to", "duplicate"]
    cases = [generate(seed, endings) for seed in numbers]
    outcomes, seen = handle(app, cases)
    assert set(outcomes) == {"applied"}
    for case, files in zip(cases, seen, strict=True):
        expected = oracle(*case)
        assert files.kept == expected.kept, case
        # Unlike in a direct call, they also learn of released savepoints that the rollback has undone.
        assert set(files.undone) >= set(expected.undone), case
        extra = {name for name, _ in set(files.undone) - set(expected.undone)}
        assert extra <= rolled_back(case[1]), case
        assert not extra or {"savepoint", "duplicate"} & set(case[1]), case


def rolled_back(steps):
    """Return the names of the notes that the steps do not store."""
    levels, lost = [set()], set()
    for number, step in enumerate(steps):
        if step == "add":
            levels[-1].add(f"n{number}")
        elif step == "savepoint":
            levels.append(set())
        elif step == "release" and levels[1:]:
            levels[-2:] = [levels[-2] | levels[-1]]
        elif step == "rollback_to" and levels[1:]:
            lost |= levels.pop()
        elif step in ("commit", "rollback", "failed_commit", "close"):
            lost = lost if step == "commit" else lost.union(*levels)
            levels = [set()]
    return lost


@pytest.mark.long
@pytest.mark.parametrize("numbers", seeds(10))
def test_failed_event_undoes_each_file_once(app, oracle, numbers):
    cases = [generate(seed, ["rollback", "failed_commit", "close"]) for seed in numbers]
    cases = [case for case in cases if case[0]["rollback"] != "after_transaction_end"]
    outcomes, seen = handle(app, cases, fail=True)
    assert set(outcomes) == {"retry"}
    for case, files in zip(cases, seen, strict=True):
        expected = oracle(*case)
        committed = [(name, "ada") for names in expected.kept for name in names]
        assert files.kept == [], case
        assert sorted(files.undone) == sorted(expected.undone + committed), case


@pytest.mark.parametrize("kind", ["set", "tracker"])
def test_rollback_leaves_the_file_of_an_earlier_commit(app, kind):
    steps = ["add", "flush", "commit", "add", "flush", "rollback", "add", "flush", "commit"]
    outcomes, [files] = handle(app, [({"kind": kind, "in_info": kind == "tracker"}, steps)])
    assert outcomes == ["applied"]
    assert files.kept == [["n0"], ["n6"]]
    assert files.undone == [("n3", "ada")]


@pytest.mark.parametrize("removal", ["clears", "deletes"])
def test_object_that_holds_two_transactions_is_reported_once(app, bank, advice, removal):
    options = {"kind": "tracker", "in_flush": False, "removal": removal}
    outcomes, _ = handle(app, [(options, ["add", "commit", "add", "rollback"])] * 2)
    assert outcomes == ["applied"] * 2
    assert bank.notes == ["n0"] * 2
    [warning] = advice()
    assert "session.info['files']" in warning


def commit_then_roll_back(app, info, **listeners):
    def work(_event):
        with app.Session(info=info) as session:
            for name, listener in listeners.items():
                listen(session, name, listener)
            for end in (session.commit, session.rollback) * 2:
                session.add(Note(body="note"))
                session.flush()
                end()

    return app.run(work)


def test_rollback_listener_reads_and_removes_a_single_value(app):
    seen = []

    def after_rollback(session):
        seen.append((json.dumps(session.info), session.info.pop("actor", None)))

    outcomes = commit_then_roll_back(app, {"actor": "ada"}, after_commit=lambda _: None, after_rollback=after_rollback)
    assert (outcomes, seen) == (["applied"], [('{"actor": "ada"}', "ada"), ("{}", None)])


def test_counter_of_a_flush_outlasts_its_commit(app):
    numbers = []

    def after_flush(session, _):
        session.info["flushes"] = session.info.get("flushes", 0) + 1
        numbers.append(session.info["flushes"])

    assert commit_then_roll_back(app, {}, after_commit=lambda _: None, after_flush=after_flush) == ["applied"]
    assert numbers == [1, 2, 3, 4]


def test_rollback_listener_reads_the_sessions_context(app):
    info = {"roles": ["admin"], "groups": {"staff"}, "request": {"ip": "x", "path": ["a"]}}
    seen = []

    def after_rollback(session):
        seen.append((json.dumps(session.info, default=list), session.info["roles"][0]))

    assert commit_then_roll_back(app, info, after_commit=lambda _: None, after_rollback=after_rollback) == ["applied"]
    assert seen == [(json.dumps(info, default=list), "admin")] * 2


@pytest.mark.parametrize("read", [repr, lambda info: list(info.get("files", []))], ids=["log", "iterate"])
def test_listener_that_only_reads_changes_nothing(app, advice, read):
    kept = []

    def work(_event):
        with app.Session() as session:
            listen(session, "after_commit", lambda _: kept.extend(session.info.pop("files")))
            listen(session, "after_transaction_end", lambda *_: read(session.info))
            session.add(note := Note(body="a"))
            session.flush()
            session.info["files"] = ["a.pdf"]
            session.commit()
            assert note.id  # begins a transaction, which closing the Session ends

    assert app.run(work) == ["applied"]
    assert kept == ["a.pdf"]
    assert advice() == []


def test_commit_listener_gets_work_from_before_the_first_transaction(app):
    kept = []
    outcomes = commit_then_roll_back(
        app,
        {"files": ["a.pdf"]},
        after_commit=lambda session: kept.extend(session.info.pop("files", [])),
        after_rollback=lambda session: list(session.info.pop("files", [])),
    )
    assert outcomes == ["applied"]
    assert kept == ["a.pdf"]


@pytest.mark.parametrize(
    ("listeners", "commits", "warnings"),
    [
        (["before_commit", "after_commit"], 2, 1),
        (["before_commit", "after_commit"], 1, 0),
        (["before_commit"], 2, 0),
        (["after_commit"], 2, 0),
        ([], 2, 0),
    ],
)
def test_commit_that_may_repeat_a_listeners_work_is_reported_once(app, advice, listeners, commits, warnings):
    def write_queue(_session):
        pass

    def work(_event):
        with app.Session() as session:
            for name in listeners:
                listen(session, name, write_queue)
            for _ in range(commits):
                session.add(Note(body="note"))
                session.commit()

    assert app.run(work, work) == ["applied"] * 2
    assert len(advice()) == warnings
    assert all("write_queue" in warning for warning in advice())


def test_rollback_listener_uses_the_sessions_settings(app):
    statistics, log, cache, seen = Tracker(), ["start"], {"key": "value"}, []
    statistics.add("start")

    def after_rollback(session):
        info = session.info
        seen.append((info["tenant"], info["request"].get("user"), "user" in info["request"]))
        info["rollbacks"] += 1
        info["statistics"].add("rollback")
        info["log"].append("rollback")
        info["cache"].clear()

    info = {"tenant": "a", "request": {"user": "ada"}, "rollbacks": 0, "statistics": statistics}
    info |= {"log": log, "cache": cache}
    outcomes = commit_then_roll_back(app, info, after_commit=lambda _: None, after_rollback=after_rollback)
    assert outcomes == ["applied"]
    assert seen == [("a", "ada", True)] * 2
    assert log == statistics.files == ["start", "rollback", "rollback"]
    assert cache == {}


def test_rollback_listeners_alone_get_the_state_of_each_undone_commit(app):
    undone = []

    def work(_event):
        with app.Session() as session:
            listen(session, "after_rollback", lambda _: undone.append(session.info["upload"]))
            for name in "ab":
                session.info["upload"] = name
                session.connection()
                session.commit()
        raise ConnectionError

    assert app.run(work) == ["retry"]
    assert undone == ["a", "b"]


def test_flush_may_add_the_listener_for_its_commit(app):
    kept = []

    def before_flush(session, *_):
        if "files" not in session.info:
            session.info["files"] = []
            listen(session, "after_commit", lambda _: kept.append(session.info.pop("files")), once=True)
        session.info["files"] += [note.body for note in session.new]

    def work(_event):
        with app.Session() as session:
            listen(session, "before_flush", before_flush)
            for name in "ab":
                session.add(Note(body=name))
                session.commit()

    assert app.run(work) == ["applied"]
    assert kept == [["a"], ["b"]]


def test_rollback_listener_may_commit(app):
    kept = []

    def add(session, name):
        session.info.setdefault("files", []).append(name)
        session.add(Note(body=name))

    def after_soft_rollback(session, _):
        session.info["files"].remove("undone")
        add(session, "audit")
        session.commit()

    def work(_event):
        with app.Session(info={"tenant": "a"}) as session:
            listen(session, "after_commit", lambda _: kept.append(session.info.pop("files")))
            listen(session, "after_soft_rollback", after_soft_rollback)
            for name, end in [("first", session.commit), ("undone", session.rollback), ("last", session.commit)]:
                add(session, name)
                end()

    assert app.run(work) == ["applied"]
    assert kept == [["first"], ["audit"], ["last"]]


def test_listener_that_ignores_savepoints_gets_their_work(app):
    kept = []

    def before_flush(session, *_):
        for note in session.new:
            session.info.setdefault("files", Tracker()).add(note.body)

    def after_commit(session):
        if not session.in_nested_transaction():
            kept.extend(session.info.pop("files"))

    def work(_event):
        with app.Session.begin() as session:
            listen(session, "before_flush", before_flush)
            listen(session, "after_commit", after_commit)
            for name in "ab":
                with session.begin_nested():
                    session.add(Note(body=name))

    assert app.run(work) == ["applied"]
    assert kept == ["a", "b"]
