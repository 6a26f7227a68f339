package sdk

import "fmt"

// advisory calls one of PostgreSQL's functions for advisory locks in database b, such as "lock" or "unlock_shared".
func advisory(function, key string) Step {
	return Query("b", fmt.Sprintf("SELECT pg_advisory_%s(%s)::text", function, key))
}

// keepsOuterLock runs transactions on a connection that has a session lock already. Their own locks end, and that one stays.
func keepsOuterLock(c *C, onOneConnection func(steps ...Step) Result) {
	y, outer, inner := c.Row("b"), Unique(""), Unique("")
	held := Query("b", "SELECT string_agg(objid::text, ' ') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")

	onOneConnection(
		advisory("lock", outer),
		Transaction(y.Exec(1)),
		Transaction(advisory("lock", inner), y.Exec(2), advisory("unlock", inner)),
		Try(Transaction(advisory("lock", inner), advisory("lock", inner), y.Exec(4))),
		held, advisory("unlock", outer),
	).OK("rollback-only", outer, "true")
	y.Is(103)
}
