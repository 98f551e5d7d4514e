"""Limit the payloads of `outbox_record` to 1 MiB, like `outbox.record`.

The limit is in the function, not in the table's trigger, because a `Writer` has its own. Stored rows are unaffected.
"""

from alembic import op

revision = "outbox_0009"
down_revision = "outbox_0008"
branch_labels = None
depends_on = None

LIMIT = """
            IF octet_length(encoded) > max_bytes THEN
                RAISE check_violation USING
                    MESSAGE = 'the payload has ' || octet_length(encoded) || ' bytes, '
                        || 'more than the limit of ' || max_bytes,
                    HINT = 'Record a reference instead, or raise the limit with SET LOCAL outbox.max_payload_bytes.',
                    CONSTRAINT = 'outbox_payload_size', TABLE = 'outbox';
            END IF;
"""
# CREATE OR REPLACE keeps the owner, grants and comment, but would reset a SECURITY DEFINER that a DBA has set.
REPLACE = """
    DO $replace$
    DECLARE
        definer boolean := (SELECT prosecdef FROM pg_catalog.pg_proc WHERE oid = pg_catalog.to_regprocedure(
            '{s}.outbox_record(text, text, json, text, bigint, uuid, jsonb, text)'));
    BEGIN
        CREATE OR REPLACE FUNCTION {s}.outbox_record(
            p_topic text, p_type text, p_payload json, p_key text DEFAULT NULL, p_version bigint DEFAULT NULL,
            p_id uuid DEFAULT NULL, p_headers jsonb DEFAULT NULL, p_source text DEFAULT NULL
        ) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog AS $$
        DECLARE
            encoded bytea := convert_to(p_payload::text, 'UTF8');
            -- After the transaction of a SET LOCAL, the setting is empty instead of missing.
            max_bytes bigint := coalesce(
                pg_size_bytes(nullif(current_setting('outbox.max_payload_bytes', true), '')), 1048576);
            new_id uuid := coalesce(p_id, encode(set_byte(set_byte(overlay(
                uuid_send(gen_random_uuid())
                PLACING substring(int8send(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint) FROM 3)
                FROM 1 FOR 6),
                6, (get_byte(uuid_send(gen_random_uuid()), 0) & 15) | 112),
                8, (get_byte(uuid_send(gen_random_uuid()), 0) & 63) | 128), 'hex')::uuid);
        BEGIN{limit}
            INSERT INTO {s}.outbox (event_id, topic, type, key, version, data, headers, source)
            VALUES (new_id, p_topic, p_type, p_key, p_version, encoded, p_headers, p_source)
            RETURNING event_id INTO new_id;
            RETURN new_id;
        END
        $$;
        IF definer THEN
            ALTER FUNCTION {s}.outbox_record(text, text, json, text, bigint, uuid, jsonb, text) SECURITY DEFINER;
        END IF;
    END
    $replace$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(REPLACE.replace("{limit}", LIMIT).replace("{s}", schema))


def downgrade(schema: str) -> None:
    op.execute(REPLACE.replace("{limit}", "").replace("{s}", schema))
