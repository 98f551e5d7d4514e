"""Revoke the default privileges on consumer_copies from the roles that have no access to the ledger.

That table decides which rows a resync deletes.
"""

from alembic import op

revision = "consumer_0021"
down_revision = "consumer_0020"
branch_labels = None
depends_on = None

#: A grant is implicit if default privileges name its role, or if it includes TRUNCATE, which is left from GRANT ALL.
RESTRICT = """
    DO $restrict$
    DECLARE
        role text;
    BEGIN
        FOR role IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM pg_catalog.pg_class, aclexplode(relacl)
            WHERE oid = '{s}.consumer_copies'::regclass AND grantee <> relowner
                AND NOT has_any_column_privilege(grantee, '{s}.processed_messages', 'SELECT, INSERT, UPDATE')
            GROUP BY grantee
            HAVING bool_or(privilege_type = 'TRUNCATE') OR grantee IN (
                SELECT given.grantee FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given
                WHERE defaclnamespace IN (0, '{s}'::regnamespace) AND defaclobjtype = 'r')
        LOOP
            EXECUTE format('REVOKE ALL ON {s}.consumer_copies FROM %s CASCADE', role);
            RAISE WARNING 'revoked the access of role % to consumer_copies, which only consumers need', role;
        END LOOP;
    END
    $restrict$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(RESTRICT.replace("{s}", schema))


def downgrade(schema: str) -> None:
    """The revoked privileges are not granted again."""
