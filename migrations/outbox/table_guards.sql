-- Continues schema.sql: guards against dropping the tables.
--
-- These constraints are always true. They depend on the tables that they name, so a migration that drops the tables one
-- by one fails, with the constraint's name as a hint. Each names only the tables that sort before its own, because
-- pg_restore --clean drops tables in the opposite order, and an earlier release's dump does not drop the constraints.

ALTER TABLE outbox_name ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'outbox'::regclass, 'outbox_batch'::regclass, 'outbox_delayed'::regclass, 'outbox_epoch'::regclass,
    'outbox_group'::regclass, 'outbox_lease'::regclass
] IS NOT NULL) NOT VALID;

ALTER TABLE outbox_pause ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'outbox'::regclass, 'outbox_batch'::regclass, 'outbox_delayed'::regclass, 'outbox_epoch'::regclass,
    'outbox_group'::regclass, 'outbox_lease'::regclass, 'outbox_name'::regclass
] IS NOT NULL) NOT VALID;

ALTER TABLE outbox_stream ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'outbox'::regclass, 'outbox_batch'::regclass, 'outbox_delayed'::regclass, 'outbox_epoch'::regclass,
    'outbox_group'::regclass, 'outbox_lease'::regclass, 'outbox_name'::regclass, 'outbox_pause'::regclass,
    'outbox_recordings'::regclass, 'outbox_schema_version'::regclass, 'outbox_snapshots'::regclass
] IS NOT NULL) NOT VALID;
