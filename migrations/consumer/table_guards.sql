-- Continues schema.sql: guards against dropping the tables.
--
-- These constraints are always true. They depend on the tables that they name, so a migration that drops the tables one
-- by one fails, with the constraint's name as a hint. Each names only the tables that sort before its own, because
-- pg_restore --clean drops tables in the opposite order, and an earlier release's dump does not drop the constraints.

ALTER TABLE dead_letters ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'consumer_checkpoints'::regclass, 'consumer_copies'::regclass, 'consumer_gaps'::regclass,
    'consumer_key_backlog'::regclass, 'consumer_lanes'::regclass, 'consumer_outboxes'::regclass,
    'consumer_pauses'::regclass, 'consumer_positions'::regclass, 'consumer_retention'::regclass,
    'consumer_schedules'::regclass, 'consumer_schema_version'::regclass, 'consumer_unique_calls'::regclass,
    'consumer_workers'::regclass
] IS NOT NULL) NOT VALID;

ALTER TABLE failure_history ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'consumer_checkpoints'::regclass, 'consumer_copies'::regclass, 'consumer_gaps'::regclass,
    'consumer_key_backlog'::regclass, 'consumer_lanes'::regclass, 'consumer_outboxes'::regclass,
    'consumer_pauses'::regclass, 'consumer_positions'::regclass, 'consumer_retention'::regclass,
    'consumer_schedules'::regclass, 'consumer_schema_version'::regclass, 'consumer_unique_calls'::regclass,
    'consumer_workers'::regclass, 'dead_letters'::regclass, 'entity_versions'::regclass
] IS NOT NULL) NOT VALID;

ALTER TABLE message_failures ADD CONSTRAINT keep_this_table_pass_include_object_to_alembic CHECK (ARRAY[
    'consumer_checkpoints'::regclass, 'consumer_copies'::regclass, 'consumer_gaps'::regclass,
    'consumer_key_backlog'::regclass, 'consumer_lanes'::regclass, 'consumer_outboxes'::regclass,
    'consumer_pauses'::regclass, 'consumer_positions'::regclass, 'consumer_retention'::regclass,
    'consumer_schedules'::regclass, 'consumer_schema_version'::regclass, 'consumer_unique_calls'::regclass,
    'consumer_workers'::regclass, 'dead_letters'::regclass, 'entity_versions'::regclass, 'failure_history'::regclass
] IS NOT NULL) NOT VALID;
