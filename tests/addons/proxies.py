"""An imitation of a tracer that puts connections and cursors in wrapt proxies. It contacts nothing.

It wraps the same objects as ddtrace 4.18, which the tests do not run because it contacts several hosts by default:

* Each ``connect`` of psycopg, psycopg2 and asyncpg returns a proxy, except for asyncpg's own pool.
* A proxy defines ``cursor``, ``commit``, ``rollback`` and, for psycopg, ``execute``. It forwards other attributes.
* ``psycopg.Cursor`` and ``psycopg.AsyncCursor`` become function wrappers, which are not classes.
* psycopg2's C functions get the connection from inside the proxy.
* Django's cursor gets a proxy, unless the driver's cursor has one.
* Statements can get a leading comment, as for database monitoring.

`install` cannot be undone, so call it in a subprocess.
"""

from collections import deque

import psycopg
import wrapt

#: The most recent statements that passed through a proxy.
statements = deque(maxlen=1000)
_comment = ""


def _trace(query):
    statements.append(query)
    return _comment + query if isinstance(query, str) else query


class Cursor(wrapt.ObjectProxy):
    def __enter__(self):
        return self

    def __iter__(self):
        return iter(self.__wrapped__)

    def __next__(self):
        return next(self.__wrapped__)

    def execute(self, query, *arguments, **options):
        return self.__wrapped__.execute(_trace(query), *arguments, **options)

    def executemany(self, query, *arguments, **options):
        return self.__wrapped__.executemany(_trace(query), *arguments, **options)


class AsyncCursor(Cursor):
    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        return await self.__wrapped__.__aexit__(*error)

    def __aiter__(self):
        return aiter(self.__wrapped__)

    async def execute(self, *arguments, **options):
        return await super().execute(*arguments, **options)

    async def executemany(self, *arguments, **options):
        return await super().executemany(*arguments, **options)


class DbapiConnection(wrapt.ObjectProxy):
    def __enter__(self):
        self.__wrapped__.__enter__()
        return self

    def cursor(self, *arguments, **options):
        return Cursor(self.__wrapped__.cursor(*arguments, **options))

    def commit(self):
        return self.__wrapped__.commit()

    def rollback(self):
        return self.__wrapped__.rollback()


class Connection(DbapiConnection):
    def execute(self, *arguments, **options):
        return self.cursor().execute(*arguments, **options)


class AsyncConnection(DbapiConnection):
    async def __aenter__(self):
        await self.__wrapped__.__aenter__()
        return self

    async def __aexit__(self, *error):
        return await self.__wrapped__.__aexit__(*error)

    def cursor(self, *arguments, **options):
        return AsyncCursor(self.__wrapped__.cursor(*arguments, **options))

    async def execute(self, *arguments, **options):
        return await self.cursor().execute(*arguments, **options)

    async def commit(self):
        await self.__wrapped__.commit()

    async def rollback(self):
        await self.__wrapped__.rollback()


class Adapter(wrapt.ObjectProxy):
    def prepare(self, connection):
        return self.__wrapped__.prepare(_inside(connection))


def install(comment="/*service='shop'*/ "):
    """Wrap psycopg now, and the other libraries when they are imported. `comment` precedes each traced statement."""
    global _comment
    _comment = comment
    _wrap_psycopg()
    wrapt.register_post_import_hook(_wrap_psycopg2, "psycopg2")
    wrapt.register_post_import_hook(_wrap_asyncpg, "asyncpg")
    wrapt.register_post_import_hook(_wrap_django, "django.db.backends.base.base")


def _wrap_psycopg():
    async def connect_async(connect, _instance, arguments, options):
        return AsyncConnection(await connect(*arguments, **options))

    def create_cursor(cursor_class, _instance, arguments, options):
        cursor = cursor_class(*arguments, **options)
        if not isinstance(cursor.connection, DbapiConnection):
            return cursor
        return AsyncCursor(cursor) if isinstance(cursor.connection, AsyncConnection) else Cursor(cursor)

    _wrap_result(psycopg, "connect", Connection)
    _wrap_result(psycopg.Connection, "connect", Connection)
    wrapt.wrap_function_wrapper(psycopg.AsyncConnection, "connect", connect_async)
    wrapt.wrap_function_wrapper(psycopg, "Cursor", create_cursor)
    wrapt.wrap_function_wrapper(psycopg, "AsyncCursor", create_cursor)


def _wrap_psycopg2(psycopg2):
    def without_proxies(function, _instance, arguments, options):
        return function(*map(_inside, arguments), **options)

    _wrap_result(psycopg2, "connect", DbapiConnection)
    _wrap_result(psycopg2.extensions, "adapt", lambda value: Adapter(value) if hasattr(value, "prepare") else value)
    wrapt.wrap_function_wrapper(psycopg2.extensions, "quote_ident", without_proxies)
    for module in psycopg2.extensions, psycopg2._psycopg, psycopg2._json:
        wrapt.wrap_function_wrapper(module, "register_type", without_proxies)


def _wrap_asyncpg(asyncpg):
    async def connect(original, _instance, arguments, options):
        connection = await original(*arguments, **options)
        return connection if "connection_class" in options else wrapt.ObjectProxy(connection)

    async def send(method, _instance, arguments, options):
        statement = arguments[0] if arguments else options["state"]
        statements.append(getattr(statement, "query", statement))
        return await method(*arguments, **options)

    wrapt.wrap_function_wrapper(asyncpg, "connect", connect)
    for name in "execute", "query", "bind_execute", "bind_execute_many":
        wrapt.wrap_function_wrapper(asyncpg.protocol.Protocol, name, send)


def _wrap_django(base):
    def trace_once(cursor):
        return cursor if isinstance(cursor.cursor, wrapt.ObjectProxy) else Cursor(cursor)

    _wrap_result(base.BaseDatabaseWrapper, "cursor", trace_once)


def _wrap_result(owner, name, wrap):
    def call(function, _instance, arguments, options):
        return wrap(function(*arguments, **options))

    wrapt.wrap_function_wrapper(owner, name, call)


def _inside(value):
    return value.__wrapped__ if isinstance(value, wrapt.ObjectProxy) else value
