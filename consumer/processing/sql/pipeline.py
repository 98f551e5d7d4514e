"""Send several statements in one round trip, with libpq's pipeline mode.

psycopg's own pipeline does not say which statement failed, and the consumer must tell an error in one event's COMMIT
from an error in the next event's ledger insert. This module uses the documented `psycopg.pq` layer instead.
"""

from __future__ import annotations

import secrets
import select
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, Literal, NamedTuple

import psycopg
from psycopg.abc import AdaptContext
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import DiagnosticField, ExecStatus
from psycopg.pq.abc import PGresult

from consumer.ledger.statements import numbered

_MAX_PREPARED = 100
_SYNC = int(ExecStatus.PIPELINE_SYNC)
_ERROR = int(ExecStatus.FATAL_ERROR)

#: The results of the statements before the first error, and that error.
Replies = tuple[list[PGresult], psycopg.Error | None]
#: What a reply answers. For a preparation, the statement's key and its name.
_Request = Literal["execute", "close"] | tuple[object, bytes]


class Statement(NamedTuple):
    """SQL with ``$n`` placeholders and encoded values, which are untyped text unless `types` and `formats` are set."""

    text: bytes
    values: Sequence[Any] | None = None
    types: tuple[int, ...] | None = None
    formats: Sequence[int] | None = None


BEGIN_READ_COMMITTED: Final = Statement(b"BEGIN ISOLATION LEVEL READ COMMITTED")
COMMIT: Final = Statement(b"COMMIT")


class Pipeline:
    """Executes statements on one connection. Those with values are prepared if the connection prepares statements.

    Args:
        watch: The context in which `execute` sends statements and waits for their results.
    """

    def __init__(self, raw: psycopg.Connection[Any], watch: AbstractContextManager[None] | None = None) -> None:
        self._raw = raw
        self._watch = watch or nullcontext()
        self._prepares = raw.prepare_threshold is not None
        self._prepared: dict[object, bytes] = {}

    def encode(self, statement: str, values_by_name: Mapping[str, str]) -> Statement:
        """Encode a ledger statement, whose values are all text."""
        text, names = numbered(statement)
        values = [values_by_name[name] for name in names]
        is_ascii = text.isascii() and "".join(values).isascii()
        encoding = "ascii" if is_ascii else self._raw.info.encoding  # looking up the connection's encoding is slow
        return Statement(text.encode(encoding), [value.encode(encoding) for value in values])

    def encode_texts(self, texts: Sequence[str]) -> list[bytes]:
        """Encode statements without parameters."""
        encoding = "ascii" if all(map(str.isascii, texts)) else self._raw.info.encoding
        return [text.encode(encoding) for text in texts]

    def execute(self, statements: Sequence[Statement | bytes]) -> Replies:
        """Return the results of the statements up to the first error, and that error. The rest are not executed."""
        pgconn = self._raw.pgconn
        replies: list[PGresult] = []
        requests: list[_Request] = []
        error: psycopg.Error | None = None
        try:
            with self._watch:
                pgconn.enter_pipeline_mode()
                for statement in statements:
                    if isinstance(statement, bytes):
                        pgconn.send_query_params(statement, None)
                        requests.append("execute")
                        continue
                    text, values, types, formats = statement
                    name = self._prepared.get((text, types))
                    if name is None and values and self._prepares and len(self._prepared) < _MAX_PREPARED:
                        name = self._unused_name(requests)
                        pgconn.send_prepare(name, text, types)
                        requests.append(((text, types), name))
                    if name is None:
                        pgconn.send_query_params(text, values, types, formats)
                    else:
                        pgconn.send_query_prepared(name, values, formats)
                    requests.append("execute")
                pgconn.pipeline_sync()
                self._receive(replies)
            pgconn.exit_pipeline_mode()
        except BaseException as caught:
            self._close()  # the protocol state is unknown
            if not isinstance(caught, psycopg.Error):
                raise
            error = caught
        results: list[PGresult] = []
        for reply, request in zip(replies, requests, strict=False):
            if reply.status == _ERROR:
                return results, self._error(reply)
            if request == "execute":
                results.append(reply)
            elif request != "close":
                key, name = request
                self._prepared[key] = name
        return results, error

    def execute_script(self, text: str) -> list[PGresult]:
        """Execute statements without parameters as one simple query. Return their results, or raise the error."""
        replies: list[PGresult] = []
        try:
            encoding = "ascii" if text.isascii() else self._raw.info.encoding
            self._raw.pgconn.send_query(text.encode(encoding))
            self._receive(replies, is_pipelined=False)
        except BaseException as error:
            if not isinstance(error, UnicodeError):
                self._close()  # the protocol state is unknown
            if not (isinstance(error, psycopg.Error) and replies and replies[-1].status == _ERROR):
                raise  # otherwise the server has said why it closed the connection
        for reply in replies:
            if reply.status == _ERROR:
                raise self._error(reply)
        return replies

    def deallocate(self) -> None:
        """Drop the prepared statements. Call this after psycopg's rollback, which may or may not have dropped them."""
        if self._prepared:
            self._prepared.clear()
            self.execute([Statement(b"DEALLOCATE ALL")])

    def _unused_name(self, requests: list[_Request]) -> bytes:
        """Return a name for the statement that is prepared after `requests`."""
        return b"consumer_" + secrets.token_hex(8).encode()

    def _close(self) -> None:
        self._raw.close()

    def _wait(self, *, has_unsent: bool) -> None:
        events = select.POLLIN
        if has_unsent:
            events |= select.POLLOUT
        poll = select.poll()
        poll.register(self._raw.pgconn.socket, events)
        poll.poll()

    def _receive(self, replies: list[PGresult], *, is_pipelined: bool = True) -> None:
        pgconn = self._raw.pgconn
        while True:
            while (unsent := pgconn.flush()) or pgconn.is_busy():
                self._wait(has_unsent=bool(unsent))
                pgconn.consume_input()
            reply = pgconn.get_result()
            if reply is not None:
                if reply.status == _SYNC:
                    return
                replies.append(reply)
            elif self._raw.closed:
                raise psycopg.OperationalError("the connection is lost")
            elif not is_pipelined:
                return

    def _error(self, reply: PGresult) -> psycopg.Error:
        state = (reply.error_field(DiagnosticField.SQLSTATE) or b"").decode()
        try:
            kind = psycopg.errors.lookup(state)
        except KeyError:
            kind = psycopg.DatabaseError if state else psycopg.OperationalError
        if kind is psycopg.errors.InvalidSqlStatementName:
            # psycopg sends DEALLOCATE ALL after a handler's savepoint rollback or DDL, and will do so again.
            self._prepares = False
            self._prepared.clear()
        return kind(reply.error_message.decode(errors="replace"), info=reply)


class BorrowedPipeline(Pipeline):
    """For one checkout of the application's connection, which may keep or lose prepared statements until the next.

    Every checkout uses the same names, and closes each before it prepares it. Each call of `execute` has at most one
    statement with values.
    """

    def __init__(self, raw: psycopg.Connection[Any], watch: AbstractContextManager[None]) -> None:
        super().__init__(raw, watch)
        self._prepares &= psycopg.capabilities.has_send_close_prepared()

    def forget_prepared(self) -> None:
        """Call this after psycopg's rollback, which may or may not have dropped the prepared statements."""
        self._prepared.clear()

    def _unused_name(self, requests: list[_Request]) -> bytes:
        name = b"consumer_returned_%d" % len(self._prepared)
        self._raw.pgconn.send_close_prepared(name)
        requests.append("close")
        return name


def begin_statement(raw: psycopg.Connection[Any]) -> str:
    """Return the BEGIN that has the connection's isolation level and access mode."""
    statement = "BEGIN"
    if raw.isolation_level:
        statement += f" ISOLATION LEVEL {raw.isolation_level.name.replace('_', ' ')}"
    if raw.read_only is not None:
        statement += " READ ONLY" if raw.read_only else " READ WRITE"
    return statement


def bind(context: AdaptContext, query: str, parameters: Any) -> Statement | None:
    """Encode a query as psycopg would. Return None for unusual input, which psycopg should handle or reject itself."""
    try:
        text, keys = numbered(query)
    except ValueError:
        return None
    if isinstance(parameters, list | tuple) and len(parameters) == len(keys):
        parameters = dict(enumerate(parameters))
    if not isinstance(parameters, Mapping) or not all(key in parameters for key in keys):
        return None
    transformer = Transformer(context)
    values = transformer.dump_sequence([parameters[key] for key in keys], [PyFormat.AUTO] * len(keys))
    return Statement(text.encode(transformer.encoding), values, transformer.types, transformer.formats)
