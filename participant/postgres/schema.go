package postgres

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

var (
	//go:embed schema.sql
	schemaSQL string
	//go:embed routines.sql
	routinesSQL string
)

// Schema returns a script for psql that creates the tables and functions of a participant. An administrator runs it
// if the participant's role may not create them.
func Schema() string { return schemaSQL + routinesSQL }

// sqlHasTables reports whether all tables exist and the role may use them.
const sqlHasTables = `SELECT count(*) = 4 AND coalesce(bool_and(has_schema_privilege(n.oid, 'USAGE')
	AND has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
	AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE')), false)
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'concordat' AND c.relname IN ('participant', 'entry', 'overlay', 'marker') AND c.relkind = 'r'`

// hasSchema reports whether the role may use all tables, and the functions are those of this version.
func hasSchema(ctx context.Context, conn *pgx.Conn) (complete bool, err error) {
	var bodies []string
	for pair := range slices.Chunk(strings.Split(Schema(), "$$")[1:], 2) { // a body, and the text after it
		bodies = append(bodies, pair[0])
	}
	err = conn.QueryRow(ctx, `SELECT (`+sqlHasTables+`) AND $1::text[] <@ ARRAY(SELECT prosrc FROM pg_catalog.pg_proc p
JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace WHERE nspname = 'concordat')`, bodies).Scan(&complete)
	return complete, wrap("check the schema concordat", err)
}

func createSchema(ctx context.Context, conn *pgx.Conn) error {
	// Without the lock, concurrent starts would conflict in the catalog.
	_, err := conn.Exec(ctx, fmt.Sprintf("BEGIN; SELECT pg_advisory_xact_lock(%d); %s COMMIT", int64(schemaLock), Schema()))
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && e.Code == insufficientPrivilege && isForeign(ctx, conn) {
		return fmt.Errorf("the functions of the schema concordat belong to another role, and this role may not update them (%s): "+
			"as that role or an administrator, run the output of 'concordat agent postgres --print-schema' in the database", e.Message)
	} else if ok && (e.Code == insufficientPrivilege || e.Code == "3F000") {
		c := conn.Config()
		return fmt.Errorf("the schema concordat is missing or may not be used by this role (%s). Its SQL is in 'concordat agent postgres --print-schema'. "+
			"To let the role create and use it, connect to the database %[2]s and, as an administrator, run: GRANT CREATE ON DATABASE %[2]s TO %[3]s; "+
			"CREATE SCHEMA IF NOT EXISTS concordat; GRANT ALL ON SCHEMA concordat TO %[3]s; GRANT ALL ON ALL TABLES IN SCHEMA concordat TO %[3]s;",
			e.Message, quoteName(cmp.Or(c.Database, c.User)), quoteName(c.User))
	}
	return wrap("create the schema concordat", err)
}

// isForeign reports whether the role may use the tables, but does not own the functions. It ends the failed transaction.
func isForeign(ctx context.Context, conn *pgx.Conn) (foreign bool) {
	rollback(ctx, conn)
	err := conn.QueryRow(ctx, `SELECT (`+sqlHasTables+`) AND EXISTS (SELECT FROM pg_catalog.pg_proc
WHERE pronamespace = to_regnamespace('concordat') AND NOT pg_has_role(proowner, 'USAGE'))`).Scan(&foreign)
	return err == nil && foreign
}

// schemaLock is the advisory lock key of createSchema.
const schemaLock = 0x636f6e636f726461
