//go:build soak

package shapes

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

// A testbed is a node and a database server. The pool "a" has an ordinary database, and "b" the partitioned one.
type testbed struct {
	engine    harness.Engine
	server    interface{ Processes() []int }
	system    *harness.System
	databases map[string]*harness.Database
	nextID    int64
}

func startTestbed(t *testing.T, engine harness.Engine) *testbed {
	server := harness.StartServer(t, engine)
	a, b := server.NewDatabase(t, "a"), server.NewDatabase(t, "b")
	bed := &testbed{
		engine:    engine,
		server:    server.Process.(interface{ Processes() []int }),
		databases: map[string]*harness.Database{"a": a, "b": b},
		nextID:    10_000_000,
	}

	a.Define(t, "CREATE TABLE items (id bigint PRIMARY KEY, body text NOT NULL)")
	for _, s := range shapes {
		if s.streams {
			insertRows(t, a, "items", 0, int64(10*s.usual**scale), fmt.Sprintf("repeat('x', %d)", itemBytes))
		}
	}

	if engine == harness.Postgres {
		a.Define(t, "CREATE TABLE documents (id bigint PRIMARY KEY, body bytea NOT NULL)")
		addPartitions(t, b)
		a.Do(t, "VACUUM ANALYZE items")
		a.Do(t, "ALTER SYSTEM SET autovacuum = off") // its CPU time would be charged to whichever request is running
		a.Do(t, "SELECT pg_reload_conf()")
	} else {
		a.Define(t, "CREATE TABLE documents (id bigint PRIMARY KEY, body longblob NOT NULL)")
	}

	bed.system = harness.Start(t, localcluster.Config{Nodes: 1}, a, b)
	return bed
}

// addPartitions adds a policy that reads a setting, and two ordinary triggers on 1,000 partitions. No request uses these tables.
func addPartitions(t *testing.T, d *harness.Database) {
	d.Define(t,
		"CREATE TABLE secrets (tenant text)",
		"CREATE POLICY own ON secrets USING (tenant = current_setting('app.tenant'))",
		"CREATE TABLE events (day int) PARTITION BY LIST (day)",
		"DO $$BEGIN FOR i IN 1..1000 LOOP EXECUTE format('CREATE TABLE events_%s PARTITION OF events FOR VALUES IN (%s)', i, i); END LOOP; END$$",
		"CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'",
		"CREATE TRIGGER earlier BEFORE UPDATE ON events FOR EACH ROW EXECUTE FUNCTION touch()",
		"CREATE TRIGGER later AFTER UPDATE ON events FOR EACH ROW EXECUTE FUNCTION touch()")
	d.Declare(t, "app.tenant", "")
}

// insertRows fills a table of two columns. value is the expression for the second.
func insertRows(t *testing.T, d *harness.Database, table string, first, n int64, value string) {
	rows := make([]string, n)
	for i := range rows {
		rows[i] = fmt.Sprintf("(%d, %s)", first+int64(i), value)
	}
	d.Do(t, "INSERT INTO "+table+" VALUES "+strings.Join(rows, ", "))
}

// newRequest writes a request with new ids, and creates the accounts that it expects.
func (b *testbed) newRequest(t *testing.T, s shape, n int, service *harness.App) *request {
	r := &request{db: "a", postgres: b.engine == harness.Postgres, service: service, first: b.nextID, n: int64(n)}
	b.nextID += 2 * r.n
	r.audit = fmt.Sprintf("SELECT coalesce(sum(balance), 0) FROM accounts WHERE id BETWEEN %d AND %d", r.first, b.nextID)
	if s.partitioned {
		r.db = "b"
	}
	if s.seeded {
		insertRows(t, b.databases[r.db], "accounts", r.first, r.n, "1")
		r.total = r.n
	}
	s.write(r)
	return r
}
