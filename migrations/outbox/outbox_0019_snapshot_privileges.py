"""Keep default privileges from giving access to the rows of recorded tables.

Since outbox_0018, INSERT on outbox_snapshots let a role call the readers, and SELECT let it read their stored results.
"""

from alembic import op

revision = "outbox_0019"
down_revision = "outbox_0018"
branch_labels = None
depends_on = None

FUNCTIONS = (
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_reads_all_rows(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_role, p_table, 'SELECT') AND has_schema_privilege(p_role, relnamespace, 'USAGE') AND (
        NOT relrowsecurity
        OR NOT relforcerowsecurity AND pg_has_role(p_role, relowner, 'USAGE')
        OR EXISTS (SELECT FROM pg_catalog.pg_roles WHERE oid = p_role AND (rolsuper OR rolbypassrls)))
    FROM pg_catalog.pg_class WHERE oid = p_table
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_may_take_snapshot(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_role, '{s}.outbox_snapshots', 'INSERT') AND (
        {s}._outbox_reads_all_rows(p_role, p_table)
        OR EXISTS (
            SELECT FROM pg_catalog.pg_class
            WHERE oid IN ('{s}.outbox'::regclass, '{s}.outbox_snapshots'::regclass)
                AND pg_has_role(p_role, relowner, 'USAGE'))
        OR EXISTS (
            SELECT FROM pg_catalog.pg_attribute, aclexplode(attacl)
            WHERE attrelid = '{s}.outbox_snapshots'::regclass AND attname = 'data' AND privilege_type = 'INSERT'
                AND pg_has_role(p_role, grantee, 'USAGE')))
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_implicit_grantees(p_table regclass) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
    SELECT DISTINCT grantee FROM pg_catalog.pg_class, aclexplode(relacl)
    WHERE oid = p_table AND NOT pg_has_role(grantee, relowner, 'USAGE') AND (privilege_type = 'TRUNCATE' OR grantee IN (
        SELECT given.grantee FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given
        WHERE defaclnamespace IN (0, relnamespace) AND defaclobjtype = 'r'))
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_snapshot_refusal(p_role name, p_table regclass)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN {s}._outbox_may_take_snapshot(quote_ident(p_role)::regrole, p_table) IS NOT TRUE THEN format(
        'role %1$I cannot take snapshots of table %2$s; '
        'run GRANT SELECT, INSERT, UPDATE, DELETE, INSERT (data) ON {s}.outbox_snapshots TO %1$I', p_role, p_table)
    WHEN roles IS NOT NULL THEN format(
        'a snapshot of table %s would show rows to roles that cannot read them in the table; '
        'run REVOKE ALL ON {s}.outbox_snapshots FROM %s', p_table, roles)
    END
    FROM (
        SELECT string_agg(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ' ORDER BY grantee)
        FROM {s}._outbox_implicit_grantees('{s}.outbox_snapshots') AS grantee
        WHERE has_table_privilege(grantee, '{s}.outbox_snapshots', 'SELECT')
            AND NOT {s}._outbox_reads_all_rows(grantee, p_table)
            AND NOT {s}._outbox_may_take_snapshot(grantee, p_table)
    ) exposed (roles)
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_read_query(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM {s}._outbox_definitions(p_topic) d);
    refusal text;
    sql record;
BEGIN
    IF recording.relation IS NULL THEN
        RAISE undefined_table USING MESSAGE = format('topic %s has no recorded table', p_topic);
    END IF;
    refusal := {s}._outbox_snapshot_refusal(caller, recording.relation);
    IF refusal IS NOT NULL THEN
        RAISE insufficient_privilege USING MESSAGE = refusal;
    END IF;
    EXECUTE format('SELECT * FROM {s}._outbox_expressions(NULL::%s, $1, $2)', recording.relation)
    INTO sql USING recording.relation, recording.definition;
    IF sql.key IS NULL THEN
        RAISE undefined_column USING MESSAGE = format('table %s has lost a column of its key', recording.relation);
    END IF;
    RETURN format('SELECT %s, %s FROM %s r LIMIT $1', sql.key, sql.payload, recording.relation);
END
$$
""",
)

NEW_FUNCTIONS = """
    {s}._outbox_reads_all_rows, {s}._outbox_may_take_snapshot, {s}._outbox_implicit_grantees,
    {s}._outbox_snapshot_refusal
"""

#: A role keeps an implicit grant if it can use the outbox. For snapshots, it must also be able to read the events and
#: every recorded table, and serve a login, as the roles of an application and of pg_dump do.
#:
#: A relay whose grants are explicit gets the column privilege that the readers now require.
RESTRICT_TABLES = """
    DO $restrict_tables$
    DECLARE
        outbox pg_catalog.pg_class := (SELECT c FROM pg_catalog.pg_class c WHERE oid = '{s}.outbox'::regclass);
        granted record;
        is_justified boolean;
    BEGIN
        FOR granted IN
            SELECT relname, grantee, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role,
                   bool_or(privilege_type = 'INSERT') AS can_insert,
                   grantee IN (SELECT {s}._outbox_implicit_grantees(oid)) AS is_implicit
            FROM pg_catalog.pg_class, aclexplode(relacl)
            WHERE oid IN ('{s}.outbox_recordings'::regclass, '{s}.outbox_snapshots'::regclass)
                AND NOT pg_has_role(grantee, relowner, 'USAGE') AND NOT pg_has_role(grantee, outbox.relowner, 'USAGE')
            GROUP BY oid, relname, grantee ORDER BY relname, role
        LOOP
            IF granted.relname = 'outbox_recordings' THEN
                is_justified := NOT granted.is_implicit
                    OR has_column_privilege(granted.grantee, outbox.oid, 'data', 'SELECT, INSERT');
            ELSIF NOT has_column_privilege(granted.grantee, outbox.oid, 'data', 'SELECT') THEN
                is_justified := false;
            ELSIF granted.is_implicit THEN
                is_justified := EXISTS (
                    SELECT FROM pg_catalog.pg_roles
                    WHERE rolcanlogin AND NOT rolsuper AND pg_has_role(oid, granted.grantee, 'USAGE')
                ) AND NOT EXISTS (
                    SELECT FROM {s}._outbox_definitions()
                    WHERE NOT {s}._outbox_reads_all_rows(granted.grantee, relation));
            ELSE
                is_justified := true;
                IF granted.can_insert AND has_table_privilege(granted.grantee, '{s}.outbox_batch', 'INSERT') THEN
                    EXECUTE format('GRANT INSERT (data) ON {s}.outbox_snapshots TO %s', granted.role);
                END IF;
            END IF;
            IF NOT is_justified THEN
                EXECUTE format('REVOKE ALL ON {s}.%I FROM %s CASCADE', granted.relname, granted.role);
                RAISE WARNING 'revoked the access of role % to %, which %', granted.role, granted.relname,
                    CASE granted.relname WHEN 'outbox_recordings' THEN 'only the users of the outbox need'
                    ELSE 'holds the rows of recorded tables; if it runs a relay, run `outbox doctor` as that role' END;
            END IF;
        END LOOP;
    END
    $restrict_tables$
"""

#: The trigger function of an unconverted recording also runs as its owner, and does not check its table. outbox_0016
#: left EXECUTE to the roles that default privileges name. Only the owners of its tables need that, for new partitions.
RESTRICT_UNCONVERTED = """
    DO $restrict_unconverted$
    DECLARE
        granted record;
    BEGIN
        FOR granted IN
            SELECT p.oid::regprocedure AS recorder, grantee::regrole
            FROM pg_catalog.pg_proc p, aclexplode(proacl)
            WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_'
                AND pg_has_role(proowner, 'USAGE') AND grantee NOT IN (0, proowner)
                AND NOT EXISTS (
                    SELECT FROM pg_catalog.pg_trigger JOIN pg_catalog.pg_class c ON c.oid = tgrelid
                    WHERE tgfoid = p.oid AND relowner = grantee)
        LOOP
            EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', granted.recorder, granted.grantee);
        END LOOP;
    END
    $restrict_unconverted$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    grant = f"GRANT EXECUTE ON FUNCTION {NEW_FUNCTIONS} TO PUBLIC"
    for statement in (*FUNCTIONS, grant, RESTRICT_TABLES, RESTRICT_UNCONVERTED):
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    """The revoked privileges are not granted again."""
    earlier = op.get_context().script.get_revision("outbox_0018").module.FUNCTIONS["_outbox_read_query"]
    op.execute(f"CREATE OR REPLACE FUNCTION {schema}._outbox_read_query{earlier}".replace("{s}", schema))
    op.execute(f"DROP FUNCTION {NEW_FUNCTIONS}".replace("{s}", schema))
