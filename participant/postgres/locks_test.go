package postgres

import "testing"

// sqlOwnLocks lists the session's advisory locks with the keys that these tests use.
const sqlOwnLocks = "SELECT string_agg(objid::text, ' ' ORDER BY objid) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid() AND classid = 0"

func sqlKeepLocks(kept string) string { return "SELECT concordat.keep_locks('" + kept + "')" }

// The next holder of a lock expects to see the work of the last one, which commits only with the branch.
func TestAdvisoryLockLastsUntilTheGlobalCommit(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)

	for _, release := range []string{"SELECT pg_advisory_unlock(1); ROLLBACK TO a", "SELECT pg_advisory_unlock_all(); RELEASE a"} {
		a.do("BEGIN", sqlBegin(newRun(), false), "SAVEPOINT a", "SELECT pg_advisory_lock(1)")
		kept := a.text(sqlKeepLocks(""))
		a.do(release, "CALL concordat.transfer_locks('"+kept+"')")

		branch := a.prepare() // although it has not written
		a.want("SELECT pg_try_advisory_xact_lock(1)::text", "false")
		mustDecide(t, s, commitOf(branch), done)
		a.want("SELECT pg_try_advisory_xact_lock(1)::text", "true")
	}
}

func TestAdvisoryLockThatHasEndedFailsTheBranch(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	a.begin("k").do("SAVEPOINT a", "SELECT pg_advisory_lock(1)")
	kept := a.text(sqlKeepLocks(""))
	a.do("SELECT pg_advisory_unlock_all()", "ROLLBACK TO a")
	a.fails("CALL concordat.transfer_locks('"+kept+"')", "YC004", "has ended before the global commit")
}

func TestAdvisoryLockCannotProtectAnOlderSnapshot(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	for _, level := range []string{"REPEATABLE READ", "SERIALIZABLE"} {
		a.do("BEGIN ISOLATION LEVEL "+level, sqlBegin(newRun(), false), sqlKeepLocks(""), "SELECT pg_advisory_xact_lock(1)")
		a.fails(sqlKeepLocks(""), "YC004", "protects nothing", level)
	}
}

func TestRollbackReleasesOnlyTheLocksOfTheBranch(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	other, _ := b.newApp(true)
	other.do("SELECT pg_advisory_lock(8)")

	a.do("SELECT pg_advisory_lock(9)")
	exempt := a.begin("k").text("SELECT concordat.exempt_locks()")
	a.want("SELECT concordat.exempt_locks()", "ExclusiveLock:9")
	a.do("SELECT pg_advisory_lock(1), pg_advisory_lock(1), pg_advisory_lock_shared(2)", "ROLLBACK", "CALL concordat.release_locks('"+exempt+"')")
	a.want(sqlOwnLocks, "9")
}

// A write to a foreign table assigns no transaction id, but COMMIT would commit it. Only its lock shows it.
func TestWriteToAForeignTableCounts(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	do(t, connect(t, server.AdminDSN(b.name)), "CREATE EXTENSION postgres_fdw", "CREATE SERVER remote FOREIGN DATA WRAPPER postgres_fdw",
		"CREATE FOREIGN TABLE remote (n int) SERVER remote", "GRANT ALL ON remote TO "+role)
	const written = "SELECT concat(concordat.savepoint_has_written(), concordat.name_branch(false, false) IS NOT NULL)"

	// PREPARE takes a statement's locks, and needs no remote server.
	a.do("BEGIN", sqlBegin(newRun(), false), "PREPARE reads AS SELECT * FROM remote")
	a.want(written, "ff")
	a.do("PREPARE writes AS DELETE FROM remote")
	a.want(written, "tt")
}
