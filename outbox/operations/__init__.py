"""Operations that write. Those that only read are in `outbox.diagnostics`.

- `admin`: dropping a consumer group, starting a new epoch, and taking over the streams of a dropped database.
- `retirement`: retiring an outbox.
- `replay`: republishing retained events.
- `record_rows`: recording a table's existing rows, at the pace of the topic's consumers.
"""
