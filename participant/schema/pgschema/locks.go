package pgschema

// A branch keeps only the advisory locks that its statements name. Finding those of a function, trigger or view would
// need pg_locks in every branch, which is slow on a busy server. So setup and doctor name the code that takes one.

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// sqlLockingCode returns the objects whose code seems to take a session lock, and those for a transaction lock. Parsed
// code has a function's oid instead of its name. Unlike sqlSettingUses it prints no code, and so waits for no table.
const sqlLockingCode = `WITH kinds (kind, name) AS (VALUES ('session', 'pg_(try_)?advisory_lock'), ('transaction', 'pg_(try_)?advisory_xact_lock')),
calls (kind, pattern) AS MATERIALIZED (
	SELECT kind, name || '|:funcid (' || string_agg(oid::text, '|') || ') ' FROM kinds, pg_proc
	WHERE proname ~ name AND pronamespace = 'pg_catalog'::regnamespace GROUP BY kind, name
),
code (catalog, id, source) AS (
	SELECT tableoid, oid, concat(prosrc, prosqlbody, proargdefaults) COLLATE "C" FROM pg_proc WHERE pronamespace IS DISTINCT FROM to_regnamespace('concordat')
	UNION ALL SELECT tableoid, oid, concat(ev_qual, ev_action) FROM pg_rewrite
	UNION ALL SELECT tableoid, oid, concat(polqual, polwithcheck) FROM pg_policy
	UNION ALL SELECT tableoid, oid, adbin::text FROM pg_attrdef
	UNION ALL SELECT tableoid, oid, conbin::text FROM pg_constraint
	UNION ALL SELECT tableoid, oid, tgqual::text FROM pg_trigger
)
SELECT array_agg(` + sqlObjectName + `) FILTER (WHERE kind = 'session'), array_agg(` + sqlObjectName + `) FILTER (WHERE kind = 'transaction')
FROM code, calls WHERE id >= 16384 AND source ~* pattern -- lower ones are built in`

// checkAdvisoryLocks adds a finding for each kind of advisory lock that the database's code seems to take.
func checkAdvisoryLocks(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var forSession, forTransaction objects
	if err := conn.QueryRow(ctx, sqlLockingCode, pgx.QueryExecModeExec).Scan(&forSession, &forTransaction); err != nil {
		return err
	}

	if len(forSession) > 0 {
		f.Check(false, pb.Finding_ADVICE, "session-level advisory locks", "", "the code of "+forSession.String()+" seems to take one, which a branch does not see. "+
			"Without an error, the lock ends before the global commit if the code releases it, and otherwise stays on the pooled connection",
			"if distributed transactions run that code, let the application send pg_advisory_lock and pg_advisory_unlock as statements instead, or use pg_advisory_xact_lock")
	}
	if len(forTransaction) > 0 {
		f.Check(false, pb.Finding_ADVICE, "transaction-level advisory locks", "", "the code of "+forTransaction.String()+" seems to take one, which a branch does not see. "+
			"Without an error, the lock ends before the global commit in a branch that only reads, and in a read while another local transaction of the request has written and is still open",
			"if distributed transactions run that code in such a read, let the application send pg_advisory_xact_lock as a statement instead, and run its local transactions one after the other. "+
				"A trigger needs no change, because it runs in a write")
	}
	return nil
}

// noteAdvisoryLocks adds those findings to the plan.
func (p *planner) noteAdvisoryLocks(ctx context.Context) error {
	var findings sqlbranch.Findings
	err := checkAdvisoryLocks(ctx, p.conn, &findings)
	p.Note(findings)
	return err
}
