package sdk

import (
	"fmt"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// defineFixtures creates the objects that several cases share. Only the database of -listing declares the settings that
// the functions hide.
func defineFixtures(t testing.TB, a, b *Database) {
	const credit = "UPDATE accounts SET balance = balance + amount WHERE id = account"
	if a.Server.Engine != Postgres {
		// The agent would list a function with an UPDATE, and the libraries would then no longer have to detect its write.
		const upsert = "INSERT INTO accounts VALUES (account, amount) ON DUPLICATE KEY UPDATE balance = balance + amount"
		for _, d := range []*Database{a, b} {
			d.Define(t, "CREATE FUNCTION credit(account bigint, amount bigint) RETURNS int MODIFIES SQL DATA BEGIN "+upsert+"; RETURN 1; END")
			d.Define(t, "CREATE FUNCTION take_lock(name varchar(64)) RETURNS int READS SQL DATA RETURN GET_LOCK(name, 0)")
		}
		return
	}

	for _, d := range []*Database{a, b} {
		d.Do(t, fmt.Sprintf("CREATE ROLE %[1]s; GRANT %[1]s TO %s; GRANT ALL ON accounts TO %[1]s", clerkRole(d), d.Name))
		d.Define(t,
			"CREATE FUNCTION credit(account bigint, amount bigint) RETURNS int LANGUAGE sql BEGIN ATOMIC "+credit+"; SELECT 1; END",
			"CREATE SCHEMA tenant",
			"CREATE TABLE deferred (n bigint UNIQUE DEFERRABLE INITIALLY DEFERRED)",
			`CREATE TABLE documents (owner text);
			INSERT INTO documents VALUES ('alice'), ('bob');
			ALTER TABLE documents ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
			CREATE POLICY own ON documents USING (owner IN (current_setting('app.tenant', true), current_setting('app.login', true), current_setting('app.customer', true)))`)
		d.Define(t,
			"CREATE FUNCTION log_in(who text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM set_config('app.login', who, true); RETURN 1; END $$",
			"CREATE FUNCTION choose_customer(who text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM set_config('app.customer', who, false); RETURN 1; END $$",
			"CREATE FUNCTION take_lock(id bigint) RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_lock(id); RETURN 1; END $$",
			"CREATE FUNCTION announce() RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_notify('orders', ''); RETURN 1; END $$")
	}

	declaring := map[string]*Database{"a": a, "b": b}[*listing]
	declaring.Declare(t, "app.login", "transaction")
	declaring.Declare(t, "app.customer", "session")
}

// clerkRole is a role that the user of a PostgreSQL database can switch to.
func clerkRole(d *Database) string { return d.Name + "_clerk" }

// credit returns a step that adds n to a row, but looks like a read. It yields 1.
func credit(r *Row, n int64) Step {
	return Query(r.PoolName, fmt.Sprintf("SELECT credit(%d, %d)", r.ID, n))
}
