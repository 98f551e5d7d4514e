-- The snapshots of recorded tables, and who may take them. It continues schema.sql, whose header applies here.


-- The pages of the snapshots that kept copies are reading; see outbox/store/snapshots.py. A relay inserts all pages of
-- a snapshot in one statement, and deletes them when nobody reads them. Any snapshot may be deleted at any time.
--
-- The table is therefore unlogged: a crash or failover empties it, and a standby cannot read it. It stays logged at a
-- site whose publication listed it before outbox_0020.
CREATE UNLOGGED TABLE outbox_snapshots (
    topic    text        NOT NULL,  -- the recorded table's topic
    floor    bigint      NOT NULL,  -- every change with a lower version is in the snapshot
    position bigint      NOT NULL,  -- the number of entries in the earlier pages
    entries  integer     NOT NULL,  -- the number of entries in the page
    data     bytea       NOT NULL,  -- the entries
    read_at  timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when the page was stored or last read
    CONSTRAINT outbox_snapshots_pkey PRIMARY KEY (topic, floor, position)
);

-- The pages are short-lived, so compressing them is not worth the time.
ALTER TABLE outbox_snapshots ALTER data SET STORAGE EXTERNAL;

-- Returns whether a role's privileges on a table's columns apply to all of its rows.
CREATE FUNCTION _outbox_reaches_all_rows(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_schema_privilege(p_role, relnamespace, 'USAGE') AND (
        NOT relrowsecurity
        OR NOT relforcerowsecurity AND pg_has_role(p_role, relowner, 'USAGE')
        OR EXISTS (SELECT FROM pg_catalog.pg_roles WHERE oid = p_role AND (rolsuper OR rolbypassrls)))
    FROM pg_catalog.pg_class WHERE oid = p_table
$$;

-- Returns whether a role can read all of a table's rows by itself.
CREATE FUNCTION _outbox_reads_all_rows(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_role, p_table, 'SELECT') AND "public"._outbox_reaches_all_rows(p_role, p_table)
$$;

-- Returns whether a role can read by itself all that a snapshot has: the key and the listed columns of every row.
CREATE FUNCTION _outbox_reads_listed(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT "public"._outbox_reaches_all_rows(p_role, p_table)
        AND bool_and(has_column_privilege(p_role, p_table, attnum, 'SELECT')) IS TRUE
    FROM "public"._outbox_definitions(), "public"._outbox_columns(relation, definition)
    WHERE relation = p_table
$$;

-- Returns whether a role may call a table's reader. A privilege on a whole table is never enough, because default
-- privileges, a restore and GRANT ON ALL TABLES give those to roles that nobody chose. None of them makes a role an
-- owner, as outbox_relay is, or grants a privilege on a column.
CREATE FUNCTION _outbox_may_take_snapshot(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_role, '"public".outbox_snapshots', 'INSERT') AND (
        "public"._outbox_reads_all_rows(p_role, p_table)
        OR EXISTS (
            SELECT FROM pg_catalog.pg_class
            WHERE oid IN ('"public".outbox'::regclass, '"public".outbox_snapshots'::regclass)
                AND pg_has_role(p_role, relowner, 'USAGE'))
        OR EXISTS (
            SELECT FROM pg_catalog.pg_attribute, aclexplode(attacl)
            WHERE attrelid = '"public".outbox_snapshots'::regclass AND attname = 'data' AND privilege_type = 'INSERT'
                AND pg_has_role(p_role, grantee, 'USAGE')))
$$;

-- Returns the roles whose privileges on a table nobody has chosen: default privileges name the role, or it has
-- TRUNCATE, which is left from GRANT ALL. PUBLIC is 0.
CREATE FUNCTION _outbox_implicit_grantees(p_table regclass) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
    SELECT DISTINCT grantee FROM pg_catalog.pg_class, aclexplode(relacl)
    WHERE oid = p_table AND NOT pg_has_role(grantee, relowner, 'USAGE') AND (privilege_type = 'TRUNCATE' OR grantee IN (
        SELECT given.grantee FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given
        WHERE defaclnamespace IN (0, relnamespace) AND defaclobjtype = 'r'))
$$;

-- Returns why a role must not take a snapshot of a table, or NULL. The stored pages contain all of the table's rows.
CREATE FUNCTION _outbox_snapshot_refusal(p_role name, p_table regclass)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN "public"._outbox_may_take_snapshot(quote_ident(p_role)::regrole, p_table) IS NOT TRUE THEN format(
        'role %1$I cannot take snapshots of table %2$s; '
        'run GRANT SELECT, INSERT, UPDATE, DELETE, INSERT (data) ON "public".outbox_snapshots TO %1$I', p_role, p_table)
    WHEN roles IS NOT NULL THEN format(
        'a snapshot of table %s would show rows to roles that cannot read them in the table; '
        'run REVOKE ALL ON "public".outbox_snapshots FROM %s', p_table, roles)
    END
    FROM (
        SELECT string_agg(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ' ORDER BY grantee)
        FROM "public"._outbox_implicit_grantees('"public".outbox_snapshots') AS grantee
        WHERE has_table_privilege(grantee, '"public".outbox_snapshots', 'SELECT')
            AND NOT "public"._outbox_reads_listed(grantee, p_table)
            AND NOT "public"._outbox_may_take_snapshot(grantee, p_table)
    ) exposed (roles)
$$;

-- Returns a reader's query, if the session's role may take snapshots. Here, current_user is the reader's owner.
CREATE FUNCTION _outbox_rows_query(p_topic text, p_partition oid) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM "public"._outbox_definitions(p_topic) d);
    refusal text;
    sql record;
    filter text;
BEGIN
    IF recording.relation IS NULL THEN
        RAISE undefined_table USING MESSAGE = format('topic %s has no recorded table', p_topic);
    END IF;
    refusal := "public"._outbox_snapshot_refusal(caller, recording.relation);
    IF refusal IS NOT NULL THEN
        RAISE insufficient_privilege USING MESSAGE = refusal;
    END IF;
    EXECUTE format('SELECT * FROM "public"._outbox_expressions(NULL::%s, $1, $2)', recording.relation)
    INTO sql USING recording.relation, recording.definition;
    IF sql.key IS NULL THEN
        RAISE undefined_column USING MESSAGE = format('table %s has lost a column of its key', recording.relation);
    END IF;
    IF p_partition IS NOT NULL THEN
        -- The constraint lets the planner skip other partitions. That of another table could run the caller's code.
        filter := concat_ws(' AND ', 'WHERE r.tableoid = ' || p_partition, (
            SELECT pg_get_partition_constraintdef(member) FROM "public"._outbox_members(recording.relation) AS member
            WHERE member = p_partition));
    END IF;
    RETURN format('SELECT %s, %s FROM %s r %s LIMIT $1', sql.key, sql.payload, recording.relation, filter);
END
$$;


-- Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
GRANT EXECUTE ON FUNCTION
    _outbox_reaches_all_rows, _outbox_reads_all_rows, _outbox_reads_listed, _outbox_may_take_snapshot,
    _outbox_implicit_grantees, _outbox_snapshot_refusal, _outbox_rows_query
TO PUBLIC;
