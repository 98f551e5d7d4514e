"""The consumer reads random SQL as the server does. Each test is seeded, and a failure shows the SQL."""

import random

import psycopg
import pytest

from consumer.processing.sql.lexer import split
from consumer.processing.sql.text import Effect, parse

pytestmark = pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in range(1, 20))])

NOISE = ["; COMMIT;", "; SAVEPOINT a", "'", '"', "\\", "--", "/*", "*/", "$$", "$a$", "\n", "(", "é", "İ", " end", "e'"]
#: Each space becomes white space or a comment, and each tilde may also become nothing.
ORDINARY = [
    "SELECT set_config('a.b',{constant},true)",
    "SELECT {constant} AS {name}",
    "SELECT 1 AS a$$,~2 AS €$a$,~name'a',~CASE WHEN true THEN 1 END",
    "INSERT INTO t VALUES~({constant})",
    'WITH a AS~(SELECT)~UPDATE~"t"~SET x={constant}',
    'WITH a AS~(SELECT)~DELETE FROM~"t"',
    "DO $do$BEGIN\tNULL;END$do$",
    "PREPARE transaction AS SELECT~;~DEALLOCATE transaction",
    "CREATE OR REPLACE FUNCTION pg_temp.f()~RETURNS int BEGIN ATOMIC SELECT 1;SELECT CASE WHEN true THEN 1 END;~END",
    "CREATE OR REPLACE PROCEDURE pg_temp.p()~BEGIN ATOMIC END",
    "CREATE OR REPLACE RULE r AS ON INSERT TO u DO~(SELECT 1~;~SELECT {constant} AS {name})",
    "",
]
CONTROL = [
    "SAVEPOINT {name}",
    'SAVEPOINT~"a"~;~RELEASE~"a"',
    "SAVEPOINT {name}~;~RELEASE SAVEPOINT {name}",
    "SAVEPOINT {name}~;~ROLLBACK TO {name}",
    'SAVEPOINT a~;~ROLLBACK WORK TO SAVEPOINT~"a"',
    "BEGIN",
    "START TRANSACTION",
]
ENDINGS = ["COMMIT", "END WORK", "ABORT", "ROLLBACK TRANSACTION", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"]
NAMES = ["a", "A", '"a"', '"A"', '"a b"', "a_b", '"a;b"', '"a""b"', "É", "é", "a\xa0", "savepoint", "work", "x" * 63]
NAMES += ["x" * 64, '"savepoint"', 'U&"\\0061"', 'u&"a\\+000020b"']
CONTROL_BY_TAG = {tag: tag.lower() for tag in ("SAVEPOINT", "RELEASE", "ROLLBACK", "BEGIN")} | {"START": "begin"}


class RandomSql(random.Random):
    backslash_escapes = False

    def noise(self, without=""):
        return " ".join(self.choices([each for each in NOISE if not set(each) & set(without)], k=3))

    def comment(self):
        inner = self.comment() if self.random() < 0.4 else ""
        return f"/* {self.noise('*')} {inner} {self.noise('*')} */"

    def space(self):
        line_comment = "--" + self.noise("\n") + self.choice("\n\r")
        return self.choice([" ", " ", "\n", "\t\f", self.comment(), line_comment])

    def constant(self):
        value = self.noise()
        escaped = value.replace("\\", "\\\\").replace("'", self.choice(["''", "\\'"]))
        plain = escaped if self.backslash_escapes else value.replace("'", "''")
        continued = f"e'a' -- '\n '{escaped}'"
        return self.choice([f"'{plain}'", f"E'{escaped}'", continued, f"$A${value}$A$", f"$€${value}$€$"])

    def fill(self, template):
        name = self.choice([self.choice(NAMES), '"' + self.noise().replace('"', '""') + '"'])
        text = ""
        for character in self.choice([template, template.lower()]):
            if character == " " or (character == "~" and self.random() < 0.5):
                text += self.space()
            elif character != "~":
                text += character
        return text.format(name=name, constant=self.constant())

    def script(self):
        templates = self.choices(ORDINARY + CONTROL, k=self.randrange(4))
        if self.random() < 0.3:
            templates.append(self.choice(ENDINGS))
        return ";".join(self.fill(f"~{template}~") for template in templates)


@pytest.fixture
def server(bank):
    with psycopg.connect(bank.url, autocommit=True, prepare_threshold=None) as connection:
        connection.execute("SET synchronous_commit = off; CREATE TEMP TABLE t (x text); CREATE TEMP TABLE u ()")
        yield connection


def execute(server, text):
    """Return the first word of each command tag, and whether the transaction has ended."""
    server.execute("ROLLBACK; BEGIN; SET LOCAL application_name = open")
    cursor = server.execute(text)
    tags = [cursor.statusmessage]
    while cursor.nextset():
        tags.append(cursor.statusmessage)
    return [tag.split()[0] for tag in tags if tag], server.info.parameter_status("application_name") != "open"


@pytest.mark.long
@pytest.mark.parametrize("backslash_escapes", [False, True])
def test_statements_match_the_command_tags(server, seed, backslash_escapes):
    server.execute(f"SET standard_conforming_strings = {not backslash_escapes}")
    generator = RandomSql(seed)
    generator.backslash_escapes = backslash_escapes
    for _ in range(150):
        text = generator.script()
        tags, has_ended = execute(server, text)
        parsed = parse(text, backslash_escapes=backslash_escapes)
        assert len(split(text, backslash_escapes=backslash_escapes)) == len(tags), text
        assert bool(parsed.ends_transaction) == has_ended, text
        if has_ended:
            continue
        parts = [parse(part, backslash_escapes=backslash_escapes) for part in parsed.parts] or [parsed] * len(tags)
        assert [part.control for part in parts] == [CONTROL_BY_TAG.get(tag, "") for tag in tags], text
        if {"INSERT", "UPDATE", "DELETE"} & set(tags):
            assert parsed.effect is Effect.WRITE, text


@pytest.mark.long
def test_savepoint_names_are_equal_if_the_server_says_so(server, seed):
    generator = RandomSql(seed)
    for first in NAMES:
        for second in NAMES:
            creation = f"SAVEPOINT{generator.space()}{first}"
            use = generator.fill(generator.choice(["RELEASE ", "RELEASE SAVEPOINT ", "ROLLBACK TO "])) + second
            try:
                execute(server, f"{creation};{use}")
                is_equal = True
            except psycopg.errors.InvalidSavepointSpecification:
                is_equal = False
            assert (parse(creation).argument == parse(use).argument) == is_equal, (creation, use)
