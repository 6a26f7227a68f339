package sdk

import (
	"fmt"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var settingCases = []Case{
	{Name: "L6/the session's isolation level applies", Layer: DatabaseRule, On: withSessions, BothRoles: true, Run: func(c *C) {
		SetSession(c, c.Dialect("SET default_transaction_isolation = serializable", "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
			c.Dialect("RESET default_transaction_isolation", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"))
		c.Request(isSerializable(c, "strict", c.Row("strict"))...).OK()
	}},
	{Name: "L6/a branch's isolation level does not reach the next transaction of its connection", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		c.UseStrict()
		x, locked := c.Row("strict"), c.Row("strict")
		c.Script(Transaction(x.Exec(1)).With("isolation", "serializable")).OK()
		x.Is(101)

		// At SERIALIZABLE, this read would wait for the lock.
		_, release := locked.Hold()
		defer release()
		c.Script(Outside(Begin("strict", Query("strict", locked.Select())))).OK("100")
	}},
	{Name: "L6/a shorter lock timeout of the session applies", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		SetSession(c, c.Dialect("SET lock_timeout = 2000", "SET innodb_lock_wait_timeout = 2"), c.Dialect("RESET lock_timeout", "SET innodb_lock_wait_timeout = DEFAULT"))
		c.Serve(lockTimeout(c, "strict")).OK("2000")
	}},
	{Name: "L6/the session goes back to the pool as the application left it", On: withSessions, BothRoles: true, Run: func(c *C) {
		SetSession(c, c.Dialect("SET lock_timeout = 47000", "SET innodb_lock_wait_timeout = 47, lock_wait_timeout = 48, wait_timeout = 4900, @mine = 'kept'"),
			c.Dialect("RESET lock_timeout", "SET innodb_lock_wait_timeout = DEFAULT, lock_wait_timeout = DEFAULT, wait_timeout = DEFAULT"))
		settings := "SELECT concat_ws(' ', CONNECTION_ID(), @mine, @@innodb_lock_wait_timeout, @@lock_wait_timeout, @@wait_timeout, @@autocommit, @@pseudo_slave_mode"
		if c.Engine == MariaDB {
			settings += ", @@in_transaction, @@idle_transaction_timeout"
		}
		state := Outside(Query("strict", c.Dialect("SELECT pg_backend_pid() || string_agg(setting, ' ' ORDER BY name) FROM pg_settings "+
			"WHERE name LIKE '%timeout' OR name LIKE '%isolation' OR name = 'synchronous_commit'", settings+")")))
		x := c.Row("strict")
		before := c.Script(state).OK().Last()
		for _, steps := range [][]Step{{x.Exec(1), c.Replies(200, "none"), x.Exec(1)}, {x.Exec(1), Fail(500)}, {Query("strict", x.Select())}} {
			c.Request(steps...)
			c.Script(state).OK(before)
		}
		x.Is(102)
	}},
	{Name: "L6/the session's read-only default applies to the local transactions that follow", Layer: DatabaseRule, On: withSessions, BothRoles: true, Run: func(c *C) {
		mode := func(access string) Step {
			return Exec("strict", c.Dialect("SET SESSION CHARACTERISTICS AS TRANSACTION ", "SET SESSION TRANSACTION ")+access)
		}
		SetSession(c, mode("READ WRITE")["sql"].(string), mode("READ WRITE")["sql"].(string))
		x := c.Row("strict")
		read := Query("strict", x.Select())

		setting := Exec("strict", c.Dialect("SET default_transaction_read_only = on", "SET SESSION TRANSACTION READ ONLY"))
		for _, readOnly := range []Step{mode("READ ONLY"), setting} {
			for _, write := range []Step{x.Exec(1), Begin("strict", x.Exec(1)), credit(x, 1)} {
				c.Request(readOnly, read, write).Fails(Any, "only")
			}
		}
		x.Is(100)

		if c.Language == "java" && c.Engine == MySQL {
			return // MySQL's JDBC driver sends nothing but queries on a read-only session, not even the reset
		}

		// It affects neither the transaction that sets it, nor the prepare, nor the work after its reset.
		c.Request(Begin("strict", x.Exec(1), mode("READ ONLY"), x.Exec(2)), read, mode("READ WRITE"), x.Exec(4)).OK()
		c.Request(x.Exec(8), mode("READ ONLY"), read).OK("115")
		x.Is(115)

		// A session that is read-only before the branch begins.
		c.Script(Outside(mode("READ ONLY"))).OK()
		c.Request(read).OK("115")
		c.Request(x.Exec(1)).Fails(Any, "only")
	}},
	{Name: "H3/leaks: a read-only default does not reach the next call", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		y := c.Row("b")
		readOnly := Exec("b", "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
		c.Holding(c.Call(readOnly, Try(y.Exec(1))), c.Call(y.Add(2))).OK("other")
		y.Is(102)
	}},
	{Name: "L6/a session without autocommit commits and rolls back", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x := c.Row("strict")
		before := c.Script(Outside(Query("a", "SELECT CAST(@@autocommit AS CHAR)"))).OK(Any).Last()
		SetSession(c, "SET autocommit = 0", "SET autocommit = "+before)
		state := Outside(Query("strict", "SELECT CAST(@@autocommit AS CHAR)"))
		want := c.Script(state).OK(Any).Last()
		c.Request(x.Exec(1)).OK()
		x.Is(101)
		c.Request(x.Exec(1), Fail(500)).Fails("other")
		c.Script(state).OK(want)
	}},
	{Name: "L6/affected rows are counted as outside a run", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		guard := Exec("a", fmt.Sprintf("INSERT INTO accounts VALUES (%d, 0) ", x.ID)+c.Dialect("ON CONFLICT DO NOTHING", "ON DUPLICATE KEY UPDATE id = id"))
		c.Request(guard, x.Exec(0)).OK(c.Script(guard, x.Exec(0)).OK(Any, Any).Results...)
	}},
	{Name: "L6/a commit is synchronous even if the session's are not", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		// The trigger shares its name with a CHECK constraint, so it cannot run before the branch ends.
		name := Unique("durable")
		c.A.Define(c, fmt.Sprintf(`CREATE TABLE %[1]s (n int);
			CREATE TABLE %[1]s_namesake (n int CONSTRAINT at_prepare CHECK (true));
			CREATE FUNCTION %[1]s() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN ASSERT current_setting('synchronous_commit') <> 'off'; RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER at_prepare AFTER INSERT ON %[1]s INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION %[1]s()`, name))
		SetSession(c, "SET synchronous_commit = off", "RESET synchronous_commit")
		insert := Exec("strict", "INSERT INTO "+name+" VALUES (1)")
		c.Transaction(insert).OK()
		c.Script(InOnePhase(insert)).OK().Phases(1)
	}},
}

// visibleDocuments yields the owners of the rows that row-level security lets through.
func visibleDocuments(pool string) Step {
	return Query(pool, "SELECT coalesce(string_agg(owner, ' '), 'nothing') FROM documents")
}

func setLocalTenant(pool, tenant string) Step {
	return Exec(pool, "SET LOCAL app.tenant = '"+tenant+"'")
}

// newSetting returns a custom setting that the branches of database a compare. An empty scope is not declared.
// The case must have Declares.
func newSetting(c *C, scope string) string {
	name := Unique("app.setting")
	c.A.Declare(c, name, scope)
	return name
}

func valueOf(setting string) Step {
	return Query("a", "SELECT coalesce(nullif(current_setting('"+setting+"', true), ''), 'unset')")
}

// changeUnseen changes a setting in a way that no library finds in the text.
func changeUnseen(setting, value string, local bool) Step {
	return Exec("a", fmt.Sprintf("DO $$ BEGIN EXECUTE 'SELECT set_config(''%s'', ''%s'', %t)'; END $$", setting, value, local))
}

// viewThatSets returns a view that does the same, but whose query looks like a read.
func viewThatSets(c *C, setting, value string, local bool) string {
	view := Unique("setter")
	c.A.Define(c, fmt.Sprintf("CREATE VIEW %s AS SELECT set_config('%s', '%s', %t)", view, setting, value, local))
	return view
}

// readOnlyTransactions are the ways to run a step in a read-only local transaction of PostgreSQL.
var readOnlyTransactions = []func(db string, step Step) Step{
	func(db string, step Step) Step { return Begin(db, step).With("read_only", true) },
	func(db string, step Step) Step { return Begin(db, Exec(db, "SET TRANSACTION READ ONLY"), step) },
	func(db string, step Step) Step {
		return Begin(db, Exec(db, "SET LOCAL transaction_read_only = on"), step)
	},
}

var tenantCases = []Case{
	{Name: "L6/read-only ends with its local transaction, however that has asked for it", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		for _, readOnly := range readOnlyTransactions {
			x := c.Row("a")
			c.Request(x.Add(1), readOnly("a", x.Read())).OK("101")
			c.Request(readOnly("a", x.Read())).OK("101")
			c.Request(readOnly("a", x.Read()), x.Add(1)).OK("101")
			c.Request(x.Add(1), readOnly("a", x.Exec(1))).Fails(Any, "read-only")
			x.Is(102)
		}
	}},
	{Name: "H3/leaks: read-only reaches neither the next call nor the prepare", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, readOnly := range readOnlyTransactions {
			y := c.Row("b")
			c.Holding(c.Call(readOnly("b", y.Read())), c.Call(y.Add(1)), c.Call(readOnly("b", y.Read()))).OK("101")
			y.Is(101)
		}
	}},
	{Name: "L6/a tenant of row-level security ends with its local transaction", On: onPostgres, BothRoles: true, Run: func(c *C) {
		for _, set := range []Step{
			setLocalTenant("b", "alice"),
			Query("b", "SELECT set_config('app.tenant', 'alice', true)"),
			Exec("b", "DO $$ BEGIN SET LOCAL app.tenant = 'alice'; END $$"),
			Query(*listing, "SELECT log_in('alice')"),
		} {
			pool := set["db"].(string)
			visible := visibleDocuments(pool)
			c.Request(Begin(pool, set, visible), visible, set, Begin(pool, visible)).OK("alice", "nothing", Any, "nothing")
			c.Request(Begin(pool, Begin(pool, set), visible), visible).OK("alice", "nothing")
		}
	}},
	{Name: "L6/a role ends with its local transaction", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		user := Query("a", "SELECT concat(current_user)")
		c.Request(Begin("a", Exec("a", "SET LOCAL ROLE "+clerkRole(c.A)), x.Add(1), user), user).OK(clerkRole(c.A), c.A.Name)
		x.Is(101)
	}},
	{Name: "L6/overlapping transactions keep their own tenants", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		visible := visibleDocuments("a")
		writer := Begin("a", visible, setLocalTenant("a", "bob"), x.Add(1), outer("a", visible), visible)
		c.Transaction(Begin("a", setLocalTenant("a", "alice"), separate(writer), visible), visible).OK("nothing", Any, "alice", "bob", "alice", "nothing")
		x.Is(101)
	}},
	{Name: "L6/a local setting with an unknown name does not reach the next transaction", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		computed := Begin("a", Query("a", "SELECT set_config(concat('app.', 'tenant'), 'alice', true)"), visibleDocuments("a"))
		c.Transaction(computed).OK("alice")
		c.Transaction(computed, Try(visibleDocuments("a"))).Fails("rollback-only", "literal")
	}},
	{Name: "L6/a local setting does not outlive its transaction if its statement also sets it for the session", Once: true, On: []Engine{Postgres}, Run: func(c *C) {
		name := Unique("app.tenant")
		set := Query("a", fmt.Sprintf("SELECT set_config('%s', 'session', false) || set_config('%[1]s', 'local', true)", name))
		get := Query("a", "SELECT current_setting('"+name+"')")
		if r := c.Transaction(OnConnection("a", set, get)); r.Error.Kind != "rollback-only" {
			r.OK("session")
		}
	}},
	{Name: "L6/a hidden change of a setting needs a declared scope", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Declares: true, Run: func(c *C) {
		listed := newSetting(c, "")
		for name, value := range map[string]string{"search_path": "tenant, public", "role": clerkRole(c.A), listed: "alice"} {
			for _, local := range []bool{true, false} {
				x := c.Row("a")
				change := changeUnseen(name, value, local)
				c.Request(Begin("a", change), Try(x.Add(1))).FailsWith("rollback-only", "setting-changed", "--setting "+name+"=")
				c.Request(x.Add(1), Begin("a", change)).FailsWith("rollback-only", "setting-changed")

				c.Request(Begin("a", change).With("end", "rollback"), x.Add(1)).OK()
				x.Is(101)
			}
		}
	}},
	{Name: "L6/without a list, a hidden change of role or search_path fails only a branch that writes", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x := c.Row(notListing())
		for name, value := range map[string]string{"search_path": "tenant, public", "role": clerkRole(x.DB)} {
			change := func(local bool) Step {
				return Begin(x.PoolName, changeUnseen(name, value, local).With("db", x.PoolName))
			}
			for _, local := range []bool{true, false} {
				c.Request(change(local), x.Exec(1)).FailsWith("rollback-only", "setting-changed", "--setting "+name+"=")
				c.Request(x.Exec(1), change(local)).FailsWith("rollback-only", "setting-changed")
				c.Request(change(local).With("end", "rollback"), x.Exec(1)).OK()
			}

			// The guide says that this is not noticed.
			c.Request(change(true), Query(x.PoolName, "SELECT current_setting('"+name+"')")).OK(value)
		}
		x.Is(104)
	}},
	{Name: "L6/without a list, a statement may change role and search_path in a branch that writes", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		x := c.Row(notListing())
		for name, value := range map[string]string{"search_path": "tenant, public", "role": clerkRole(x.DB)} {
			assignment := name + " = " + value
			c.Request(Begin(x.PoolName, Exec(x.PoolName, "SET LOCAL "+assignment), x.Exec(1))).OK()
			c.Request(OnConnection(x.PoolName, Exec(x.PoolName, "SET "+assignment), x.Exec(1), Exec(x.PoolName, "RESET "+name))).OK()
		}
		x.Is(104)
	}},
	{Name: "H3/leaks: without a list, a call's hidden search_path lets no later call commit a write", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row(notListing())
		change := Begin(x.PoolName, changeUnseen("search_path", "tenant, public", true).With("db", x.PoolName))
		c.Holding(c.Call(x.Exec(1), change), c.Call(x.Exec(1))).Fails("rollback-only")
	}},
	{Name: "L6/a hidden change that is declared for the transaction ends with it", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Declares: true, Run: func(c *C) {
		name := newSetting(c, "transaction")
		change := changeUnseen(name, "alice", true)
		value := valueOf(name)
		c.Request(Begin("a", change, value), value, change, value).OK("alice", "unset", Any, "unset")

		// The function is newer than the pool's connections, and computes the name.
		function := Unique("enter")
		c.A.Define(c, "CREATE FUNCTION "+function+"(name text) RETURNS text LANGUAGE sql AS $$ SELECT set_config('app.' || name, 'bob', true) $$")
		enter := Query("a", "SELECT "+function+"('"+strings.TrimPrefix(name, "app.")+"')")
		c.Request(Begin("a", enter, Exec("a", "SET LOCAL "+name+" = 'carol'"), value), value).OK("carol", "unset")
	}},
	{Name: "L6/a hidden change ends with the value that a statement has given the session", Layer: DatabaseRule, On: []Engine{Postgres}, Declares: true, Run: func(c *C) {
		name := newSetting(c, "transaction")
		set := Exec("a", "SET "+name+" = 'alice'")
		value := valueOf(name)
		c.Transaction(Begin("a", set, changeUnseen(name, "bob", true), value), Begin("a", value)).OK("bob", "alice") // JPA keeps the connection of its transactions
	}},
	{Name: "L6/a hidden change that is declared for the session stays", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Declares: true, Run: func(c *C) {
		c.UseStrict()
		name := newSetting(c, "session")
		x := c.Row("strict")
		change := changeUnseen(name, "alice", false).With("db", "strict")
		value := valueOf(name).With("db", "strict")

		// No source is read, so neither a function that nobody calls nor a comment matters.
		c.A.Define(c, "CREATE FUNCTION "+Unique("report")+"() RETURNS void LANGUAGE plpgsql AS $$ BEGIN -- Set local variables.\nSET LOCAL "+name+" = 1; END $$")
		c.Request(change, value, x.Exec(1), value).OK("alice", Any, "alice")
		c.Script(Outside(value)).OK("alice")
		x.Is(101)
	}},
	{Name: "L6/overlapping transactions keep their own hidden settings", Layer: DatabaseRule, On: onPostgres, Declares: true, Run: func(c *C) {
		name := newSetting(c, "transaction")
		x := c.Row("a")
		value := valueOf(name)
		writer := Begin("a", value, changeUnseen(name, "bob", true), x.Add(1), outer("a", value), value)
		enter := Query("a", "SELECT * FROM "+viewThatSets(c, name, "alice", true))
		c.Transaction(Begin("a", enter, separate(writer), value), value).OK("unset", Any, "alice", "bob", "alice", "unset")
		x.Is(101)
	}},
	{Name: "L6/a read beside a writer cannot lose a hidden change of the session", Layer: DatabaseRule, On: onPostgres, Declares: true, Run: func(c *C) {
		choose := Query("a", "SELECT * FROM "+viewThatSets(c, newSetting(c, "session"), "alice", false))
		c.Transaction(Begin("a", c.Row("a").Add(1), Try(separate(Begin("a", choose))))).FailsWith("rollback-only", "transactions-overlap")
	}},
	{Name: "H3/leaks: a hidden change without a declared scope fails the run", Layer: DatabaseRule, On: onPostgres, Declares: true, Run: func(c *C) {
		name := newSetting(c, "")
		x := c.Row("a")
		change := c.Call(x.Add(1), Begin("a", changeUnseen(name, "alice", false)))
		c.Holding(change, Try(c.Call(valueOf(name)))).FailsWith("rollback-only", "setting-changed")
		c.Holding(change).Fails("rollback-only")
	}},
	{Name: "L6/a function's comment refuses nothing", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		function := Unique("place")
		c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %s() RETURNS int LANGUAGE sql AS $$ -- This once used pg_advisory_lock(1).\nSELECT credit(%d, 1) $$", function, x.ID))
		c.Transaction(Query("a", "SELECT "+function+"()")).OK("1")
		x.Is(101)
	}},
	{Name: "L6/a connection's schema does not reach the pool's next user", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		schema := Query("strict", "SELECT concat(current_schema())")
		inTenant := func(steps ...Step) Step { return OnConnection("strict", steps...).With("schema", "tenant") }

		c.Request(inTenant(schema), schema).OK("tenant", "public")
		c.Script(schema).OK("public")
		for _, failure := range []Step{Fail(500), c.Replies(500, "failed rollback-only")} {
			c.Request(inTenant(schema, failure)).Fails(Any)
			c.Script(schema).OK("public")
		}
	}},
	{Name: "L6/a setting does not stay in the pool when a failed run refuses its reset", Layer: DatabaseRule, On: withSessions, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		set := func(value string) Step { return Exec("strict", c.Dialect("SET app.tenant = ", "SET @tenant = ")+value) }
		c.Request(OnConnection("strict", set("'alice'"), Try(c.Replies(500, "failed rollback-only")), set("''"))).Fails("rollback-only")
		c.Script(Query("strict", c.Dialect("SELECT current_setting('app.tenant', true)", "SELECT CAST(@tenant AS CHAR)"))).OK("")
	}},
	{Name: "L6/connections that are held together do not share a schema", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		schema := Query("a", "SELECT concat(current_schema())")
		if r := c.Transaction(OnConnection("a", schema, OnConnection("a", schema), schema).With("schema", "tenant")); serialized(r) {
			r.Yields("tenant", "public", "tenant")
		}
	}},
}
