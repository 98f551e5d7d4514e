"""Changes of the recorded table that must neither interrupt its recording nor need a resync."""

import itertools

#: A listed column that no statement of the traffic names, so that it can be renamed at any time.
NAME_COLUMN = "ALTER TABLE products ADD name varchar(8) DEFAULT left(md5(random()::text), 8)"


def statements():
    """Yield statements without end.

    A dropped column still counts towards PostgreSQL's limit of 1,600, which a run would reach after two days.
    The values keep their length, so that events and snapshots keep their size.
    """
    for length in itertools.count(9):
        yield "ALTER TABLE products RENAME name TO title"
        yield "ALTER TABLE products ADD note text DEFAULT 'unlisted'"
        yield "ALTER TABLE products RENAME title TO name"
        yield f"ALTER TABLE products ALTER name TYPE varchar({length})"
        yield "ALTER TABLE products DROP note"
