package sdk

import (
	"fmt"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// advisory calls one of PostgreSQL's functions for advisory locks in database b, such as "lock" or "unlock_shared".
func advisory(function, key string) Step {
	return Query("b", fmt.Sprintf("SELECT pg_advisory_%s(%s)::text", function, key))
}

// advisoryLockIsTaken reports whether another transaction would have to wait for the lock.
func advisoryLockIsTaken(c *C, db *Database, key string) bool {
	return db.Column(c, "SELECT pg_try_advisory_xact_lock("+key+")")[0] == "false"
}

// keepsOuterLock runs transactions on a connection that has a session lock already. Their own locks end, and that one stays.
func keepsOuterLock(c *C, onOneConnection func(steps ...Step) Result) {
	y := c.Row("b")
	outer := Unique("")
	inner := Unique("")
	held := Query("b", "SELECT string_agg(objid::text, ' ') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
	stillTaken := c.Then(func() {
		c.Check(advisoryLockIsTaken(c, c.B, inner), "the transaction's own lock has passed for an older one")
	})

	onOneConnection(
		advisory("lock", outer),
		Transaction(y.Exec(1)),
		Transaction(advisory("lock", inner), y.Exec(2), advisory("unlock", inner)),
		Try(Transaction(advisory("lock", inner), advisory("lock", inner), y.Exec(4))),
		Try(Transaction(y.Exec(8), Fail(500))),
		Transaction(y.Exec(16), Begin("b", advisory("xact_lock", inner), advisory("lock", inner)).With("end", "rollback"), advisory("unlock", inner), stillTaken),
		Try(Transaction(Begin("b", Try(Query("b", "SELECT nothing")), advisory("lock", inner)))),
		held, advisory("unlock", outer),
	).OK(outer, "true")
	y.Is(119)
}

// keepsLockedSession lets branches wait on a connection that has a session lock already. Terminating its session would
// release that lock, so they have a lock timeout, which a handler cannot hide.
func keepsLockedSession(c *C, onOneConnection func(steps ...Step) Result) {
	key := Unique("")
	lock := Query("a", c.Dialect("SELECT pg_advisory_lock("+key+")::text", "SELECT CAST(GET_LOCK('"+key+"', 0) AS CHAR)"))
	unlock := Query("a", c.Dialect("SELECT pg_advisory_unlock("+key+")::int::text", "SELECT CAST(RELEASE_LOCK('"+key+"') AS CHAR)"))
	busy, _ := lockedRow(c, "a")

	retried := Transaction(c.Row("a").Exec(1), swallowing(c, busy.Update(1))).With("max_retries", 1).With("timeout", *Short)
	onOneConnection(lock, Try(retried), unlock).OK("conflict", "1").Ran(2)
}
