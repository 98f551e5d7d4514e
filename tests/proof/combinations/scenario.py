"""The steps of a run, and the checks that every run must pass.

An order is an event. Its handler writes an effect and enqueues an invoice, which writes another. The disturbance hits
one invoice, between ordinary orders. The workers that have been through it then make the deposits of
`application/oracle.py`. The table of effects is a recorded table, so each handler's write also fires its trigger.
The consumer of the orders also keeps a copy of it.
"""

from __future__ import annotations

import os
import secrets
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg

from consumer.copies.state import list_copies
from outbox import Event, record
from tests.faults.soak.logs import describe, false_warnings
from tests.proof.combinations.cover import DJANGO, Case
from tests.proof.combinations.deployment import Deployment
from tests.proof.combinations.route import Route
from tests.proof.combinations.servers import Servers
from tests.support.waiting import eventually

#: Only detects that work has stopped. Each deaf connection takes the watchdog up to 20 s.
_WAIT_SECONDS = 120
#: The upload fits in the kernel's buffers, so the connection is silent while the proxy forwards it.
_UPLOAD_BYTES = 1_000_000
_UPLOAD_SECONDS = 16
_ORDERS_PER_ROUND = 6
#: The key is generated, so that a repeated effect is visible.
_EFFECTS_TABLE = """
    CREATE TABLE effects (
        step text, number int, trace text, attachment text, id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY
    );
    CREATE TABLE copied_effects (id int PRIMARY KEY, step text, number int);
    GRANT ALL ON effects, copied_effects TO PUBLIC
"""
_RECORD_EFFECTS = "SELECT outbox_record_changes('effects', 'effects', 'effect', ARRAY['step', 'number'])"
#: Django creates these tables from its models.
_WALLET_TABLES = """
    CREATE TABLE shop_wallet (name text PRIMARY KEY, cents int);
    CREATE TABLE shop_entry (wallet text, cents int);
    GRANT ALL ON shop_wallet, shop_entry TO PUBLIC
"""
_LOG_TABLE = "CREATE TABLE logs (level text, action text); GRANT ALL ON logs TO PUBLIC"
#: The warnings that each value justifies, besides those of a busy machine.
_JUSTIFIED = {
    "slow": {"handler_slow"},
    # A slow call that ends before the deadline thread has noticed it is reported at its end instead.
    # A hang can also break the connection on which the relay maintains the recorded table.
    "hang": {"connection_dropped", "description_failed", "handler_slow", "handler_slow_ended", "renewal_suspended"},
    "kill": {"process_died", "process_ended", "reload_waits"},
    # The server refuses the old password just before the new one is issued, which can fail an attempt at the fill
    # or at the maintenance of the recorded table.
    "token": {"description_failed", "renewal_suspended", "snapshot_failed", "resync_stalled"},
}


def run(case: Case, servers: Servers, folder: Path) -> list[str]:
    """Run a case in an empty folder, and return its problems."""
    with ExitStack() as stack:
        scenario = _Scenario(stack, case, servers, folder)
        try:
            scenario.play()
        except AssertionError as error:
            return [str(error), *scenario.false_warnings()]
        return scenario.problems()


class _Scenario:
    def __init__(self, stack: ExitStack, case: Case, servers: Servers, folder: Path) -> None:
        self._case = case
        self._folder = folder
        url, self._role = stack.enter_context(servers.database())
        self._connection = stack.enter_context(psycopg.connect(url, autocommit=True))
        self._route = Route(stack, case.route, servers, url, self._role, folder)
        port, name = str(self._route.proxy.port), self._connection.info.dbname
        variables = {"DB_USER": self._role, "DB_PORT": port, "DB_NAME": name}
        if case.addon in ("cachalot", "cacheops"):
            variables["CACHE_URL"] = servers.redis_url("standalone")
        self._deployment = Deployment(case, folder, variables, self._route.password, servers.redis_url(case.redis))
        stack.callback(self._deployment.kill_all)
        self._traces: list[str] = []  # by order number
        self._most_connections = 0
        for file in ("calls", "log"):
            (folder / file).touch()

    # --- steps ---

    def play(self) -> None:
        """Raise AssertionError if the application stops working."""
        self._connection.execute(_EFFECTS_TABLE)
        self._connection.execute(_LOG_TABLE)
        if self._case.code not in DJANGO:
            self._connection.execute(_WALLET_TABLES)
        self._deployment.migrate()
        self._connection.execute(_RECORD_EFFECTS)
        self._deployment.start()
        self._ordinary_orders()
        if self._case.addon == "logs":
            self._failing_orders()
        if self._case.login == "token":
            self._route.replace_password()
            self._route.proxy.cut()
            self._ordinary_orders()
            self._route.replace_password()  # the connections that are open during the disturbance have an expired one
        {"calm": lambda: None, "slow": self._upload, "hang": self._hang, "kill": self._kill}[self._case.disturbance]()
        self._ordinary_orders()
        self._wait_for_copy()
        differences = self._deployment.differences_from_direct_call()
        assert not differences, "; ".join(differences)
        stuck = self._deployment.stop()
        assert not stuck, stuck
        assert not any(self._deployment.exit_codes()), f"exit codes after SIGTERM: {self._deployment.exit_codes()}"
        self._wait_for_descendants()

    def _ordinary_orders(self) -> None:
        for _ in range(_ORDERS_PER_ROUND):
            self._order()
        self._wait_for_effects()

    def _failing_orders(self) -> None:
        """Place a backlog, so that the worker logs between the transactions of one fetch."""
        with self._connection.transaction():
            for number in range(_ORDERS_PER_ROUND):
                self._order(fails=number > 0)
        self._wait_for_effects()
        levels = self._value("SELECT array_agg(DISTINCT level) FROM logs")
        assert {"DEBUG", "INFO", "WARNING", "ERROR"} <= set(levels), f"the log handler stored only {levels}"

    def _upload(self) -> None:
        self._route.proxy.request_bytes_per_second = _UPLOAD_BYTES / _UPLOAD_SECONDS
        self._order(attachment_bytes=_UPLOAD_BYTES)
        self._wait_for_effects()
        self._route.proxy.request_bytes_per_second = None

    def _hang(self) -> None:
        self._hold_invoice()
        self._wait_for_copy()  # its events would be opening connections, which only the application's options limit
        self._route.proxy.deafen()
        (self._folder / "released").touch()
        self._wait_for_effects()

    def _kill(self) -> None:
        """Kill the handler's process and the commands. Their other children must stop by themselves."""
        os.kill(self._hold_invoice(), signal.SIGKILL)
        self._deployment.stop(signal.SIGKILL)
        (self._folder / "released").touch()
        self._wait_for_descendants()
        self._deployment.start()

    def _hold_invoice(self) -> int:
        """Place an order whose invoice waits before its write. Return the ID of the process that runs it."""
        call = ["invoiced", str(self._order(is_held=True))]
        [process] = self._wait(lambda: [int(each[2]) for each in self._calls() if each[:2] == call], "the held invoice")
        return process

    def _order(self, **options: Any) -> int:
        number = len(self._traces)
        self._traces.append(secrets.token_hex(16))
        headers = {"traceparent": f"00-{self._traces[number]}-{secrets.token_hex(8)}-01"}
        run_at = timedelta(0) if number % 2 else None  # every second order passes through outbox_delayed
        payload = {"number": number, **options}
        event = Event(topic="orders", type="placed", payload=payload, headers=headers, run_at=run_at)
        with self._connection.transaction():
            record(self._connection, event)
        return number

    def _wait_for_effects(self) -> None:
        """Also wait for the ledger, because a task without a transaction is recorded after its write."""
        query = """
            SELECT least(count(DISTINCT (step, number)), (
                SELECT count(*) FROM processed_messages
                WHERE event_id NOT IN (SELECT event_id FROM outbox WHERE topic = 'effects'))) FROM effects
        """
        wanted = 2 * len(self._traces)
        self._wait(lambda: self._value(query) >= wanted, f"the effects of {len(self._traces)} orders")

    def _wait_for_copy(self) -> None:
        """Wait until the copy is filled and equal, and check that its fill has raised no alarm."""
        source = set(self._connection.execute("SELECT id, step, number FROM effects"))
        self._wait(lambda: set(self._connection.execute("TABLE copied_effects")) == source, "an equal copy")
        [state] = self._wait(
            lambda: [each for each in list_copies(self._connection, "public") if each.outcome], "a fill"
        )
        found = state.outcome.differences
        assert found.wrong == found.missing, f"the fill found {found}"

    def _wait(self, condition: Callable[[], Any], message: str) -> Any:
        def check() -> Any:
            assert not self._deployment.exit_codes(), f"a command exited with {self._deployment.exit_codes()}"
            query = "SELECT count(*) FROM pg_stat_activity WHERE usename = %s AND application_name NOT LIKE 'outbox %%'"
            self._most_connections = max(self._most_connections, self._value(query, self._role))
            return condition()

        return eventually(check, _WAIT_SECONDS, message, poll_seconds=0.2)

    def _wait_for_descendants(self) -> None:
        eventually(lambda: not self._deployment.running(), _WAIT_SECONDS, "no process is left", poll_seconds=0.5)

    def _value(self, query: str, *parameters: object) -> Any:
        return self._connection.execute(query, parameters or None).fetchone()[0]

    def _calls(self) -> list[list[str]]:
        return [line.split() for line in (self._folder / "calls").read_text().splitlines()]

    # --- checks ---

    def problems(self) -> list[str]:
        return [
            *self._wrong_effects(),
            *self._wrong_recorded_changes(),
            *self._wrong_traces(),
            *self.false_warnings(),
            *self._excess_connections(),
        ]

    def _wrong_effects(self) -> list[str]:
        effects = Counter(self._connection.execute("SELECT step, number FROM effects").fetchall())
        problems = [f"{effect} took effect {count} times" for effect, count in effects.items() if count != 1]
        if dead := self._value("SELECT count(*) FROM dead_letters"):
            problems.append(f"{dead} dead letters")
        repeats = len(self._calls()) - len(effects)
        if repeats and self._case.disturbance in ("calm", "slow"):
            problems.append(f"{repeats} calls were repeated")
        return problems

    def _wrong_recorded_changes(self) -> list[str]:
        """Each effect is inserted once, so it has exactly one event."""
        rows = self._connection.execute("SELECT id::text, step, number FROM effects")
        expected = {key: [{"step": step, "number": number}] for key, step, number in rows}
        query = (
            "SELECT key, json_agg(convert_from(data, 'UTF8')::json) FROM outbox WHERE topic = 'effects' GROUP BY key"
        )
        recorded = dict(self._connection.execute(query).fetchall())
        return [] if recorded == expected else [f"the effects {expected} were recorded as {recorded}"]

    def _wrong_traces(self) -> list[str]:
        if self._case.tracing == "untraced":
            return []
        rows = self._connection.execute("SELECT step, number, trace FROM effects ORDER BY number").fetchall()
        strays = [(step, number) for step, number, trace in rows if trace != self._traces[number]]
        problems = [f"{len(strays)} steps ran outside their order's trace, such as {strays[0]}"] if strays else []
        spans = (self._folder / "spans").read_text()
        expected = ['"name": "publish orders"', '"name": "process orders"', self._traces[-1]]
        return problems + [f"no exported span contains {text}" for text in expected if text not in spans]

    def false_warnings(self) -> list[str]:
        justified = {f"action={action}" for value in self._case for action in _JUSTIFIED.get(value, ())}
        loses_connections = self._case.login == "token" or self._case.disturbance == "hang"
        records = false_warnings((self._folder / "log").read_text(), ["PostgreSQL"] * loses_connections)
        if loses_connections:
            records = [record for record in records if not record.startswith("a log handler failed")]
        return describe(record for record in records if not justified & set(record.split()))

    def _excess_connections(self) -> list[str]:
        """The doctor makes no estimate behind a pooler, and knows nothing of a log handler's connections."""
        if self._case.route != "direct" or self._case.addon == "logs":
            return []
        estimate = self._deployment.estimated_connections()
        if self._most_connections <= estimate:
            return []
        return [f"the workers had {self._most_connections} connections, but the doctor estimates {estimate}"]
