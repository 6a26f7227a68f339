package pgschema

// A function, trigger or view can take an advisory lock that no statement's text shows. Only pg_locks tells, and reading
// it is slow on a busy server. So the administrator may declare that the database has no such code. Setup and doctor
// search the source code to check that declaration, but never make it.

import (
	"context"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// sqlLockingCode names up to five objects whose code seems to take an advisory lock. Parsed code has a function's oid
// instead of its name.
const sqlLockingCode = `WITH calls (pattern) AS (
	SELECT ':funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc WHERE proname ~ '^pg_(try_)?advisory' AND pronamespace = 'pg_catalog'::regnamespace
),
code (catalog, id, source) AS (
	SELECT tableoid, oid, concat(prosrc, prosqlbody, proargdefaults) COLLATE "C" FROM pg_proc WHERE pronamespace IS DISTINCT FROM to_regnamespace('concordat')
	UNION ALL SELECT tableoid, oid, concat(ev_qual, ev_action) FROM pg_rewrite
	UNION ALL SELECT tableoid, oid, concat(polqual, polwithcheck) FROM pg_policy
	UNION ALL SELECT tableoid, oid, adbin::text FROM pg_attrdef
	UNION ALL SELECT tableoid, oid, conbin::text FROM pg_constraint
	UNION ALL SELECT tableoid, oid, tgqual::text FROM pg_trigger
)
SELECT pg_describe_object(catalog, id, 0) FROM code, calls
WHERE id >= 16384 AND (source ~* 'pg_(try_)?advisory' OR source ~ pattern) -- lower ones are built in
ORDER BY 1 LIMIT 5`

// checkAdvisoryLocks adds a finding if the source code contradicts the declaration that it takes no advisory lock.
func checkAdvisoryLocks(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	rows, _ := conn.Query(ctx, sqlLockingCode, pgx.QueryExecModeExec) // CollectRows returns the error
	objects, err := pgx.CollectRows(rows, pgx.RowTo[string])

	if len(objects) > 0 {
		f.Check(false, pb.Finding_ADVICE, "advisory locks", "", "it is declared that only the applications' statements take them, but so does, it seems: "+
			strings.Join(objects, ", ")+". Such a lock may end before the global commit, or stay on a pooled connection, without an error",
			"run "+schema.SetupCommand+" with --advisory-locks anywhere")
	}
	return err
}

// diagnoseAdvisoryLocks checks the declaration that the database has.
func diagnoseAdvisoryLocks(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var mayLock bool
	if err := conn.QueryRow(ctx, "SELECT concordat.code_may_lock()", pgx.QueryExecModeExec).Scan(&mayLock); err != nil || mayLock {
		return err
	}
	return checkAdvisoryLocks(ctx, conn, f)
}

// planAdvisoryLocks records the administrator's declaration, and checks the one that will apply.
func (p *planner) planAdvisoryLocks(ctx context.Context) (err error) {
	where := p.options.AdvisoryLocks
	p.Require(where == "" || where == "anywhere" || where == "statements", "--advisory-locks must be anywhere or statements, got %q", where)

	if where != "" {
		p.Add("CREATE OR REPLACE FUNCTION concordat.code_may_lock() RETURNS boolean IMMUTABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$ SELECT %t $$",
			where != "statements")
	}

	var findings sqlbranch.Findings
	switch {
	case where == "statements":
		err = checkAdvisoryLocks(ctx, p.conn, &findings)
	case where == "" && p.From > 0:
		err = diagnoseAdvisoryLocks(ctx, p.conn, &findings)
	}
	p.Note(findings)
	return err
}
