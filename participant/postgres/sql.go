package postgres

import (
	"strings"

	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// The SQLSTATEs with which the checks of this package fail.
const (
	codeNotNew       = "YC101" // the id needs the stepwise code
	codeEnded        = "YC102" // the branch has ended its transaction
	codeJournalWrite = "YC103" // the branch has written to the journal
	codeLeftover     = "YC104" // the branch has left a prepared statement in its session
	codeRowCount     = "YC105" // see withRowCheck
	codeUncounted    = "YC106" // a write to the journal would go unnoticed
)

// Most sessions of the agent have a fixed search path (pgschema.ClaimSession). Those that run a Work have the application's,
// where another role could replace a function, an operator or a type. So the statements for those sessions qualify
// every name. TestAgentIgnoresTheSearchPath checks that.
const (
	sqlEquals  = ` OPERATOR(pg_catalog.=) `
	sqlDiffers = ` OPERATOR(pg_catalog.<>) `
)

// sqlLockForWriting must begin a transaction that reads tables before it writes to them. REINDEX first keeps writers out
// of a table, and then waits for the readers of its indexes. It would deadlock with a reader that turns into a writer.
func sqlLockForWriting(tables string) string { return "LOCK " + tables + " IN ROW EXCLUSIVE MODE" }

// sqlFail returns an expression that raises an error.
func sqlFail(code, reason string) string { return "concordat.fail('" + code + "', '" + reason + "')" }

const (
	// sqlThisDatabase filters pg_prepared_xact(), which is cheaper than the view pg_prepared_xacts.
	sqlThisDatabase = `(SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())`
	// sqlIsPrintable follows a name, and is true if that consists of printable ASCII, as the names of branches do. Any
	// other name may have bytes that the server cannot send as UTF-8, which would make a whole query fail.
	sqlIsPrintable = ` !~ '[^ -~]'`
	// sqlPreparedHere is a table of this database's prepared transactions that may be branches. Names from other databases
	// may be invalid in this one's encoding, so OFFSET 0 keeps every condition on a name away from them.
	sqlPreparedHere = `(SELECT * FROM (SELECT * FROM pg_catalog.pg_prepared_xact() WHERE dbid = ` + sqlThisDatabase + ` OFFSET 0) AS here
	WHERE gid` + sqlIsPrintable + `) AS prepared_here`
	// sqlInstance is the name of the instance. The function concordat.instance has the same value, and explains it.
	sqlInstance = `concat_ws('.', (pg_catalog.pg_control_system()).system_identifier, ` + sqlThisDatabase + `, to_regnamespace('concordat')::oid)
	|| '/' || to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYYMMDD"T"HH24MISS.US')`
	// sqlReadCommitted reports whether each statement of the transaction sees all earlier commits.
	sqlReadCommitted = `pg_catalog.starts_with(pg_catalog.current_setting('transaction_isolation'), 'read ')`
	// sqlClosed reports whether this instance is closed.
	sqlClosed = `concordat.is_closed()`
	// sqlNoWait skips the WAL sync for the current transaction, which may be a batch's implicit one.
	sqlNoWait      = `SELECT set_config('synchronous_commit', 'off', true)`
	sqlLockTimeout = `SELECT set_config('lock_timeout', $1, true)`
)

// Statements for one id; $1 is the participant, $2 the id.
const (
	sqlRows = `SELECT (SELECT body FROM concordat.entry WHERE participant = $1 AND id = $2),
	(SELECT body FROM concordat.overlay WHERE participant = $1 AND id = $2),
	(SELECT result FROM concordat.overlay WHERE participant = $1 AND id = $2)`
	sqlUpdateEntry = `UPDATE concordat.entry SET body = $3 WHERE participant = $1 AND id = $2`
	// sqlTakeEntry locks the entry, and returns it or NULL. A missing one is inserted with the body $3. Unlike a SELECT
	// or an UPDATE, an INSERT takes no predicate lock, with which all SERIALIZABLE branches would conflict.
	sqlTakeEntry = `INSERT INTO concordat.entry AS e (participant, id, body) VALUES ($1, $2, $3)
ON CONFLICT (participant, id) DO UPDATE SET body = e.body RETURNING CASE WHEN xmax` + sqlDiffers + `0 THEN body END`
	sqlPutEntry = `INSERT INTO concordat.entry (participant, id, body) VALUES ($1, $2, $3)
ON CONFLICT (participant, id) DO UPDATE SET body = excluded.body`
	// sqlAdmission reads what else decides whether a branch may execute.
	sqlAdmission = `SELECT cluster_id, floor, ` + sqlClosed + `, has_overlay, ` + sqlReadCommitted + `
FROM concordat.read_admission($1, $2) WHERE cluster_id IS NOT NULL`
	sqlPutOverlay = `INSERT INTO concordat.overlay (participant, id, body, result) VALUES ($1, $2, $3, $4)
ON CONFLICT (participant, id) DO UPDATE SET body = excluded.body, result = excluded.result`
	sqlNewOverlay = `INSERT INTO concordat.overlay (participant, id, body, result) VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING`
)

// forEachID runs query for each id in $2. With "id = ANY($2)" instead, a plan made for an empty table compares each of
// the participant's rows with each id.
func forEachID(query, lock string) string {
	return "SELECT r.* FROM unnest($2::text[]) AS u(id), LATERAL (" + query + " WHERE participant = $1 AND id = u.id OFFSET 0 " + lock + ") r"
}

// Statements for many ids; $1 is the participant, $2 the ids.
var (
	sqlLockEntries   = forEachID("SELECT id, body FROM concordat.entry", "FOR UPDATE SKIP LOCKED")
	sqlOverlays      = forEachID("SELECT id, body FROM concordat.overlay", "")
	sqlInsertEntries = `INSERT INTO concordat.entry (participant, id, body) SELECT $1, f.id, f.body FROM unnest($2::text[], $3::bytea[]) AS f(id, body)
ON CONFLICT DO NOTHING RETURNING id`
	sqlDeleteEntries  = `DELETE FROM concordat.entry WHERE ctid = ANY(ARRAY(` + forEachID("SELECT ctid FROM concordat.entry", "") + `))`
	sqlDeleteOverlays = `DELETE FROM concordat.overlay WHERE ctid = ANY(ARRAY(` + forEachID("SELECT ctid FROM concordat.overlay", "") + `))`
	// sqlDropResults deletes overlays that have not changed since they were read.
	sqlDropResults = `DELETE FROM concordat.overlay o USING unnest($2::text[], $3::bytea[]) AS f(id, body)
WHERE o.participant = $1 AND o.id = f.id AND o.body = f.body`
	// sqlNoOverlays fails if any of the ids has an overlay.
	sqlNoOverlays = `SELECT ` + sqlFail(codeNotNew, "stepwise rollback needed") + ` WHERE EXISTS (` + sqlOverlays + `)`
)

// Statements around the work of a branch. A failing one stops the pipeline before PREPARE TRANSACTION.
var (
	// sqlClaim locks the id by inserting its entry. The settings already apply to this statement's lock wait.
	// It fails during a drain. That check must precede sqlAllow, which could otherwise miss that the drain has closed the server.
	sqlClaim = `INSERT INTO concordat.entry (participant, id, body) SELECT $1, $2, $3
WHERE pg_catalog.num_nonnulls(pg_catalog.set_config('lock_timeout', $4, true), pg_catalog.set_config('statement_timeout', $5, true),
	pg_catalog.set_config('idle_in_transaction_session_timeout', $6, true), pg_catalog.set_config('application_name', $7, true),
	CASE WHEN NOT ` + pgschema.SQLShareDrainLock + ` THEN ` + sqlFail(codeNotNew, "stepwise execution needed") + ` END)` + sqlEquals + `4`
	// sqlAllow fails if the cluster differs, the attempt is below the floor, or the id has an overlay. It runs
	// after sqlClaim, under the lock: Forget deletes entries and raises the floor atomically (P8). It also fails above
	// READ COMMITTED, where it would read a snapshot from before the lock.
	sqlAllow = `SELECT CASE WHEN NOT (` + sqlReadCommitted + `
	AND EXISTS (SELECT FROM concordat.read_admission($1, $2) WHERE cluster_id` + sqlEquals + `$3
		AND floor OPERATOR(pg_catalog.<=) $4 AND NOT ` + sqlClosed + ` AND NOT has_overlay))
	THEN ` + sqlFail(codeNotNew, "stepwise execution needed") + ` END,
	` + sqlSetLockTimeout("$5") + `, pg_catalog.set_config('concordat.seal', ` + sqlSeal("$6") + `, true)`
	sqlSetSeal = `SELECT ` + sqlSetLockTimeout("$1") + `, pg_catalog.set_config('concordat.seal', ` + sqlSeal("$2") + `, true)`
	// sqlCheckSeal fails if the branch ended the sealed transaction or wrote to the journal. Its first column is for
	// readXID.
	sqlCheckSeal = `SELECT pg_catalog.pg_current_xact_id(),
	CASE WHEN coalesce(pg_catalog.current_setting('concordat.seal', true), '')` + sqlEquals + `'' THEN ` + sqlFail(codeEnded, "the branch ended its transaction") + `
		WHEN pg_catalog.current_setting('concordat.seal', true)` + sqlDiffers + sqlSeal("$1") + ` THEN ` + sqlFail(codeJournalWrite, "the branch wrote to the journal") + `
		WHEN NOT pg_catalog.current_setting('track_counts')::pg_catalog.bool THEN ` + sqlFail(codeUncounted, "track_counts is off") + `
	END, ` + sqlDurable("true")
)

// sqlDurable returns expressions that make writes wait for the disk and the synchronous standbys, and let onNotice see
// a canceled wait. local is the last argument of set_config.
func sqlDurable(local string) string {
	return `pg_catalog.set_config('synchronous_commit',
	CASE WHEN pg_catalog.current_setting('synchronous_commit')` + sqlEquals + `ANY (ARRAY['off', 'local']) THEN 'on'
	ELSE pg_catalog.current_setting('synchronous_commit') END, ` + local + `), pg_catalog.set_config('client_min_messages', 'warning', ` + local + `)`
}

// sqlSeal returns an expression that hashes the xid and the session's count of journal row writes, with a seed
// unknown to the branch. Statistics are flushed only between transactions, so any write within one, even by a
// trigger, changes the seal. Without track_counts the count is always 0, so sqlCheckSeal fails.
func sqlSeal(seed string) string {
	var counts []string
	for _, table := range []string{"participant", "owner", "entry", "overlay", "marker"} {
		for _, change := range []string{"inserted", "updated", "deleted"} {
			counts = append(counts, "pg_catalog.pg_stat_get_xact_tuples_"+change+"('concordat."+table+"'::pg_catalog.regclass)")
		}
	}
	return "pg_catalog.hashtextextended(pg_catalog.concat_ws(' ', pg_catalog.pg_current_xact_id(), " + strings.Join(counts, ", ") + "), " + seed + ")::pg_catalog.text"
}
