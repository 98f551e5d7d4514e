"""Match a change with a row whose key is equal but has another *form*, as 1.50 has for 1.5, or Bob for bob in a citext.

No text is common to all equal keys, so each form has its own version, and `rows` writes only to the row with the
change's form. A row with another form is therefore given the change's form first, and keeps its other columns.

That is wrong while the source itself uses the row's form: a late deletion of an earlier form would remove the row, and
if the source's type tells the two apart, one row would overwrite the other. Such a row is left as it is. A save is
then refused by the primary key, until the source's deletion of that form has arrived.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from consumer.copies.layout import Layout
from consumer.copies.rows import rewrite_keys
from consumer.copies.versions import CopyVersions
from consumer.ledger import Connection


def adopt_rows(
    connection: Connection,
    layout: Layout,
    versions: CopyVersions,
    keys: Mapping[str, str],
    *,
    unused_up_to: int,
    deleted: Collection[str] = (),
) -> list[str]:
    """Give rows the form of their changes' keys, and return the keys that have received a row.

    Args:
        keys: The key of a change, whose version is locked, by the form that its row has.
        unused_up_to: The source uses a form that has a higher version.
        deleted: The forms that the source has deleted, and whose versions this transaction has advanced for that.
    """
    if not keys:
        return []
    forms = list(keys)
    used = versions.advance(forms, [unused_up_to] * len(forms)).superseded
    adopted = {form: keys[form] for place, form in enumerate(forms) if place not in used or form in deleted}
    return rewrite_keys(connection, layout, adopted) if adopted else []
