package schema_test

import (
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests what setup and the agent tell the libraries about stored code.

// awaitScan lets the agent scan the database until the result of read is the wanted one.
func (d *database) awaitScan(a agent, want string, read func() string) {
	d.Helper()
	eventually.True(d, "the libraries are told "+want, func() bool {
		_, err := a.(sqldb.HazardFinder).FindHazards(d.Context())
		must(d, err)
		return read() == want
	})
}

func (d *database) describedCode(begin string) string {
	defer d.do(d.app, "CALL $.end_branch_2(false)")
	return beforeCode.ReplaceAllString(d.text(d.app, begin), "")
}

// beforeCode matches the receipt, and the description of the session.
var beforeCode = regexp.MustCompile(`^\S+(\t[A-Z-]+\t(ON|OFF)\t\d+)?`)

func TestBeginDescribesTheSession(t *testing.T) {
	d := newMySQL(t)
	d.withRows()
	counters := "SELECT CAST(SUM(variable_value) AS CHAR) FROM /*M! information_schema.session_status */ /*!80000 performance_schema.session_status */" +
		" WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') LIMIT 1"
	wantDescription := func(want string) {
		t.Helper()
		_, got, _ := strings.Cut(d.text(d.app, d.beginWith(newRun(), 1000, "long")), "\t")
		if want += "\t" + d.text(d.app, counters); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
		d.do(d.app, "CALL $.end_branch_2(false)")
	}

	hasSnapshotIsolation := d.try(d.app, "SET innodb_snapshot_isolation = OFF") == nil
	d.do(d.app, "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE")
	wantDescription("SERIALIZABLE\tOFF")

	d.do(d.app, lockRow(1), "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SET autocommit = 0, sql_select_limit = 0")
	wantDescription("REPEATABLE-READ\tOFF")
	if hasSnapshotIsolation {
		d.do(d.app, "SET innodb_snapshot_isolation = ON")
		wantDescription("REPEATABLE-READ\tON")
	}
}

func TestAgentNoticesAMigrationOfMySQL(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	described := func() string { return d.describedCode(d.beginWith(newRun(), 1000, "long")) }
	d.awaitScan(a, "", described)

	create, object := d.locking("later")
	d.do(d.root, create, "CREATE TRIGGER covered BEFORE INSERT ON item FOR EACH ROW SET NEW.n = (SELECT COUNT(*) FROM item)")
	d.awaitScan(a, "\t\t^item$\t", described)
	d.awaitHazards(a, "RELEASE_LOCK ("+object+")")
	if got := d.describedCode(beginBranch(oldestOnMySQL)); got != "" {
		d.Errorf("a library of the previous release gets %q", got)
	}

	d.do(d.root, "DROP TRIGGER covered", "DROP "+object, "CREATE FUNCTION take() RETURNS int DETERMINISTIC RETURN (SELECT n FROM item FOR UPDATE)")
	const call = "\\btake[`\"]?\\s*(?:\\(|/\\*|#|--)"
	d.awaitScan(a, "\t"+call+"\t\t"+call, described)
	d.awaitHazards(a, "")
	if got := d.describedCode(beginBranch(oldestOnMySQL)); got != " "+call {
		d.Errorf("a library of the previous release gets %q", got)
	}

	d.do(d.root, "DROP FUNCTION take", "CREATE VIEW locked AS SELECT * FROM item FOR UPDATE")
	locks := "\t\\blocked\\b\t\t\\blocked\\b|^locked$"
	if !strings.Contains(strings.ToLower(d.text(d.root, "SELECT view_definition FROM information_schema.views WHERE table_schema = '$DB'")), "for update") {
		locks = "" // this server drops the clause
	}
	d.awaitScan(a, locks, described)
}

func TestOnlyAnAgentReadsAndNotesCode(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		for _, call := range either(d, []string{"note_notifying_code('x')"}, []string{"show_code()", "note_code('locks x', true)"}) {
			d.mentions(d.try(d.app, "CALL $."+call), "only an agent")
		}
		if d.isPostgres {
			return
		}
		d.do(d.root, "BEGIN", "INSERT INTO $.overlay VALUES ('', CONNECTION_ID(), '')")
		d.mentions(d.try(d.root, "CALL $.note_code('debug', true)"), "22023")
		d.do(d.root, "ROLLBACK")
	})
}

func TestLibrariesLearnWhichCodeNotifies(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, function("announce", "NOTIFY shipped"), function("harmless", "NULL"), triggerFunction("on_write", "NOTIFY shipped"), onInsert("on_write"))
	a := d.setUpAndServe()
	pattern := func() string { return d.text(d.app, "SELECT coalesce($.notifying_code(), '')") }
	if got := pattern(); got != `\bannounce\b` {
		d.Errorf("after the setup, the pattern is %q", got)
	}

	d.do(d.root, "CREATE VIEW shipped AS SELECT announce()::text", function("poll", "PERFORM FROM shipped"), `CREATE VIEW "a'b" AS SELECT pg_notify('a', 'b')::text`)
	d.awaitScan(a, `\ba.{1,63}b\b|\bannounce\b|\bpoll\b|\bshipped\b`, pattern)
	d.do(d.root, "DROP FUNCTION announce, poll CASCADE", `DROP VIEW "a'b"`)
	d.awaitScan(a, "", pattern)
}

func TestCodeThatNoApplicationReachesIsNoFinding(t *testing.T) {
	const lock = "PERFORM pg_advisory_lock(1)"
	for reaches, statement := range map[string]string{
		"":             "CREATE TEMPORARY VIEW mine AS SELECT pg_try_advisory_lock(1)",
		"a grant":      "GRANT USAGE ON SCHEMA scratch TO $DB",
		"a view":       "CREATE VIEW shown AS SELECT scratch.take()::text",
		"a constraint": "CREATE TABLE scratch.copy (n int CHECK (scratch.take()::text = ''))",
		"a function":   function("forward", "PERFORM scratch.take()"),
	} {
		d := newPostgres(t)
		d.do(d.root, "CREATE SCHEMA scratch", function("scratch.take", lock), "CREATE VIEW scratch.taken AS SELECT scratch.take()::text, pg_try_advisory_lock(1)", statement)
		if reaches != "" {
			d.mentions(d.setup(), "--accept "+schema.SessionLocks)
			continue
		}

		a := d.setUpAndServe()
		d.awaitHazards(a, "")
		d.do(d.root, "GRANT USAGE ON SCHEMA scratch TO $DB")
		d.awaitHazards(a, "session-level advisory locks (function scratch.take(), view scratch.taken)")
	}
}

func TestSetConstraintsEndsWithItsLocalTransaction(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "CREATE TABLE late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)", "CREATE TABLE early (n int UNIQUE DEFERRABLE)")
	d.withRows()
	for name, statement := range map[string]string{"all": "ALL IMMEDIATE", "named": "late_n_key IMMEDIATE", "deferred": "ALL DEFERRED"} {
		c := d.client("long", "SAVEPOINT a", "CALL $.save_settings('concordat."+name+"_constraints', '')", "SET CONSTRAINTS "+statement, "RELEASE a", "SELECT $.restore_settings()")
		d.do(c.conn, "INSERT INTO late VALUES (1), (1)")
		d.mentions(d.try(c.conn, "INSERT INTO early VALUES (1), (1)"), "23505")
		d.do(c.conn, "ROLLBACK")
	}
}

func TestCheckReportsTheDefaultLevel(t *testing.T) {
	useOwnServer(t)
	d := newMySQL(t)
	for level, want := range map[string]schema.Category{"REPEATABLE READ": schema.Refused, "READ COMMITTED": schema.Passed} {
		d.do(d.root, "SET GLOBAL TRANSACTION ISOLATION LEVEL "+level)
		d.wantFinding(d.checkAs("root"), "default isolation level", want, "")
	}
}
