"""The name by which ``pg_stat_activity`` shows a relay."""


def relay_application(schema: str) -> str:
    """Return the ``application_name`` of a schema's relays, within PostgreSQL's limit of 63 ASCII characters."""
    name = "outbox relay"
    if schema != "public":
        name += f" {schema}"
    return name.encode("ascii", "replace").decode()[:63]
