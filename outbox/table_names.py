"""The names of the tables and partitions that `outbox migrate` and `consumer migrate` manage."""

import re
from typing import Final

#: Begins the comment of each new table. After a rollback, a release that does not know the table's name recognizes it
#: by this text, so it must never change. A new public function has it in its body.
MANAGED_MARK: Final = "Managed by outbox-consumer"

MANAGED_TABLES = re.compile(
    r"outbox(_batch|_stream|_epoch|_group|_pause|_lease|_delayed|_name|_default|_schema_version|_\d+_\d+)?"
    r"|outbox_(recordings|snapshots)"
    r"|consumer_(schema_version|retention|checkpoints|positions|gaps|pauses|key_backlog|workers|lanes|outboxes)"
    r"|consumer_(schedules|unique_calls|copies)"
    r"|entity_versions|dead_letters|failure_history|message_failures|processed_messages(_default|_\d+_\d+)?"
)
