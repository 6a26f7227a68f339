package schema_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests the routines behind reads that wait. test/sdk tests when the libraries call them.

func (d *database) withCoupons() agent {
	d.do(d.app,
		"CREATE TABLE coupon (id int PRIMARY KEY, code text, n int, owner int)", "CREATE INDEX ON coupon (code)",
		"INSERT INTO coupon SELECT id, 'c' || id, 1, 1 FROM generate_series(1, 5) AS id",
		"CREATE TABLE invoice (series int, n int, PRIMARY KEY (series, n)) PARTITION BY LIST (series)",
		"CREATE TABLE invoice_1 PARTITION OF invoice FOR VALUES IN (1)", "CREATE TABLE invoice_2 PARTITION OF invoice DEFAULT",
		"INSERT INTO invoice VALUES (1, 1), (2, 1)", `CREATE TABLE "Use" (coupon int REFERENCES coupon)`)
	return d.withRows()
}

// awaitWriters returns a query for the tables that are still stale after the limit.
func awaitWriters(query, parameters, tables string, limit int) string {
	return fmt.Sprintf("SELECT table_name FROM $.await_writers($q$%s$q$, %s, %s, %d, '{}')", query, parameters, tables, limit)
}

func TestReadIsStaleOnlyIfABranchCouldChangeIt(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	for _, c := range []struct{ write, read, parameters, stale string }{
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT n FROM coupon WHERE id = $1", "{1}", "coupon"},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT n FROM coupon WHERE id = $1", "{2}", ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", `SELECT "public"."coupon".n FROM "public"."coupon" WHERE id = 1 -- it`, "{}", "coupon"},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT c.id, c.id FROM public.coupon c WHERE id = 2", "{}", ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT EXISTS (SELECT FROM coupon WHERE code = $1 AND n = 0)", "{c1}", "coupon"},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "WITH a AS (SELECT sum(n) FROM coupon WHERE code = $1) TABLE a", `{"c2''); --"}`, ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT n FROM coupon WHERE id = 2 GROUP BY id", "{}", "coupon"}, // cannot be judged
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT 1 / (n - 1) FROM coupon WHERE id = $1", "{1}", "coupon"},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT 1 / (n - 1) FROM coupon WHERE id = $1", "{2}", ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT (SELECT n FROM coupon WHERE id IN (2, 3))", "{}", ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT n FROM coupon WHERE id < $1", "{1.5}", "coupon"},  // only the probe fails
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT xmin FROM coupon WHERE id = $1", "{1}", "coupon"}, // likewise
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT missing FROM coupon WHERE id = $1", "{1}", ""},
		{"UPDATE coupon SET n = 0 WHERE id = 1", "SELECT n FROM coupon JOIN missing USING (id)", "{}", ""},
		{"UPDATE coupon SET code = 'new' WHERE id = 1", "SELECT count(*) FROM coupon WHERE code = 'new'", "{}", "coupon"},
		{"DELETE FROM coupon WHERE id = 1", "SELECT count(*) FROM coupon WHERE id = ANY ($1)", `{"{1,2}"}`, "coupon"},
		{"INSERT INTO coupon VALUES (6, 'c6')", "SELECT n FROM coupon WHERE id = 6", "{}", "coupon"},
		{"INSERT INTO coupon VALUES (7, 'c2')", "SELECT n FROM coupon WHERE code = 'c2'", "{}", "coupon"},
		{"INSERT INTO coupon VALUES (8, 'c8')", "SELECT n FROM coupon WHERE code = 'c3'", "{}", ""},
		{"INSERT INTO coupon VALUES (9, 'c9')", "SELECT max(id) FROM coupon", "{}", "coupon"},
		{"INSERT INTO invoice VALUES (1, 2)", "SELECT max(n) FROM invoice WHERE series = $1", "{1}", "invoice"},
		{"INSERT INTO invoice_1 VALUES (1, 3)", "SELECT max(n) FROM invoice WHERE series = $1", "{1}", "invoice"},
		{"INSERT INTO invoice VALUES (1, 4)", "SELECT max(n) FROM invoice WHERE series = $1", "{2}", ""},
		{`INSERT INTO "Use" VALUES (1)`, `SELECT count(*) FROM "Use" JOIN coupon ON id = coupon WHERE id = 1`, "{}", "Use"},
		{"SELECT FROM coupon WHERE id = 1 FOR UPDATE", "SELECT n FROM coupon WHERE id = 1", "{}", ""},
	} {
		writer := d.client("long", "SAVEPOINT a", c.write, "RELEASE a")
		if got := d.text(d.app, awaitWriters(c.read, "'"+c.parameters+"'", "NULL", 0)); got != c.stale {
			d.Errorf("after %s, %s with %s: %q is stale, want %q", c.write, c.read, c.parameters, got, c.stale)
		}
		d.do(writer.conn, "ROLLBACK")
	}
}

// The writer's transaction keeps the row's earlier version in the index.
func TestEarlierVersionOfAKeyIsNoInsert(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	d.client("long", "UPDATE coupon SET n = 0 WHERE id = 2")
	d.do(d.app, "UPDATE coupon SET code = 'new' WHERE id = 1")
	d.want(d.app, awaitWriters(readCoupon, "'{}'", "'{coupon}'", 0), "")
}

const readCoupon = "SELECT n FROM coupon WHERE id = 1"

func TestReadWaitsUntilThePreparedBranchCommits(t *testing.T) {
	d := newPostgres(t)
	a := d.withCoupons()
	sharer := d.connect(d.name) // makes the row's xmax a multixact
	d.do(sharer, "BEGIN", `INSERT INTO "Use" VALUES (1)`)
	writer := d.client("long", "UPDATE coupon SET n = 0 WHERE id = 1")
	writer.prepare()

	skipped := d.text(d.app, strings.Replace(awaitWriters(readCoupon, "'{}'", "'{coupon}'", 0), "table_name", "branch", 1))
	d.want(d.app, "SELECT branch FROM $.await_writers(NULL, NULL, '{coupon}', 60000, '{"+skipped+"}')", "")

	reader := d.client("long")
	done := reader.send(d.expand(awaitWriters(readCoupon, "'{}'", "'{coupon}'", 60000)))
	eventually.True(d, "the read sleeps", func() bool {
		return d.text(d.root, "SELECT count(*) FROM pg_locks WHERE classid = $.reader_lock()") != "0"
	})
	d.commit(a, writer.branch)
	must(d, <-done)
	d.want(reader.conn, readCoupon, "0")
	d.want(reader.conn, `SELECT concat_ws(' ', pg_current_xact_id_if_assigned(), current_setting('enable_seqscan'), current_setting('transaction_read_only'),
		(SELECT count(*) FROM pg_prepared_statements WHERE name ~ '^concordat'), (SELECT count(*) FROM pg_locks WHERE classid = $.reader_lock()))`, "on off 0 0")
}

func TestReadWaitsOnlyForBranchesOfOtherRuns(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	const update = "UPDATE coupon SET n = 0 WHERE id = 1"
	await := awaitWriters(readCoupon, "'{}'", "'{coupon}'", 0)

	ordinary := d.connect(d.name)
	d.do(ordinary, "BEGIN", update)
	d.want(d.app, await, "")
	d.do(ordinary, "ROLLBACK")

	begin := strings.Replace(d.beginWith(newRun(), 5000, "long"), "false", "true", 1)
	d.do(ordinary, "BEGIN", begin, update)
	d.want(d.app, await, "coupon")
	d.do(d.app, "BEGIN", begin)
	d.want(d.app, await, "")

	d.do(d.app, "ROLLBACK", "BEGIN ISOLATION LEVEL REPEATABLE READ")
	d.want(d.app, await, "")
}

// The row shows this branch's own lock, and another branch is waiting for it.
func TestOwnChangesAreNotStale(t *testing.T) {
	d := newPostgres(t)
	a := d.withCoupons()
	for _, own := range []string{readCoupon + " FOR UPDATE", "UPDATE coupon SET code = 'new' WHERE id = 1"} {
		reader, queued := d.client("long", "SAVEPOINT a", own, "RELEASE a"), d.client("long")
		done := queued.send("UPDATE coupon SET n = 0 WHERE id = 1")
		queued.awaitWait(a, anyWait)

		for _, read := range []string{readCoupon, "SELECT count(*) FROM coupon WHERE owner = 1"} {
			d.want(reader.conn, awaitWriters(read, "'{}'", "'{coupon}'", 60000), "")
		}
		d.do(reader.conn, "ROLLBACK")
		must(d, <-done)
		d.do(queued.conn, "ROLLBACK")
	}
}

func TestOneReaderOfACycleGivesUp(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	readers := []*client{d.client("long", "UPDATE coupon SET n = 0 WHERE id = 2"), d.client("long", "UPDATE coupon SET n = 0 WHERE id = 1")}
	results := make(chan string)
	for i, reader := range readers {
		go func() {
			var stale string
			query := "SELECT count(*) FROM (" + awaitWriters("SELECT n FROM coupon WHERE id = $1", fmt.Sprintf("'{%d}'", i+1), "'{coupon}'", 60000) + ") AS stale"
			err := reader.conn.QueryRowContext(d.Context(), d.expand(query)).Scan(&stale)
			results <- fmt.Sprint(stale, " ", err, " ", d.try(reader.conn, "ROLLBACK"))
		}()
	}
	if first, second := <-results, <-results; first[0]+second[0] != '0'+'1' || strings.Count(first+second, "<nil>") != 4 {
		d.Errorf("got %q and %q, want one stale read", first, second)
	}
}

// An error in the probe would make every read stale.
func TestProbeUsesTheCallersSearchPathOnlyForTheQuery(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	d.do(d.root, "CREATE SCHEMA tenant AUTHORIZATION $DB")
	d.do(d.app, "CREATE TABLE tenant.coupon (LIKE coupon INCLUDING ALL)", "INSERT INTO tenant.coupon TABLE coupon")
	d.client("long", "UPDATE tenant.coupon SET n = 0 WHERE id = 1", "UPDATE coupon SET n = 0 WHERE id = 2")
	must(d, pgServer.ShadowCatalog(d.Context(), d.name))

	d.do(d.app, "SET search_path = tenant, "+dbserver.ShadowPath, "SET DateStyle = 'SQL, DMY'")
	for id, stale := range map[string]string{"1": "coupon", "2": ""} {
		d.want(d.app, awaitWriters("SELECT n FROM coupon WHERE id OPERATOR(pg_catalog.=) "+id, "'{}'", "'{coupon}'", 0), stale)
	}
}

func TestProbeLeavesNoWrite(t *testing.T) {
	d := newPostgres(t)
	d.withCoupons()
	d.do(d.app, "CREATE SEQUENCE visits", "CREATE VIEW counted AS SELECT nextval('visits')")
	d.client("long", "UPDATE coupon SET n = 0 WHERE id = 2")
	d.want(d.app, awaitWriters("SELECT * FROM coupon, counted WHERE id = 1", "'{}'", "'{coupon}'", 0), "coupon")
	d.want(d.app, "SELECT concat(nextval('visits'), count(*)) FROM pg_prepared_statements WHERE name ~ '^concordat'", "10")
}

func TestUndecidedBranchesOfMySQL(t *testing.T) {
	d := newMySQL(t)
	a := d.withRows()
	const list = "CALL $.undecided_branches()"
	d.want(d.app, list, "")

	writer := d.client("long", lockRow(1))
	d.want(d.app, list, "session "+d.text(writer.conn, "SELECT CONNECTION_ID()"))
	writer.prepare()
	d.want(d.app, list, writer.branch.Name)

	d.wantSettlement(a, commitOf(writer.branch), resource.Done)
	d.want(d.app, list, "")
}
