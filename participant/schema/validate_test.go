package schema_test

import (
	"database/sql"
	"fmt"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// serializable is a branch of a serializable run.
type serializable struct {
	d       *database
	session *sql.Conn
	branch  receipt.Branch
}

func (d *database) beginSerializable(statements ...string) *serializable {
	d.Helper()
	s := &serializable{d: d, session: d.connect(d.name)}
	d.do(s.session, "BEGIN ISOLATION LEVEL SERIALIZABLE", beginBranch(oldestLibrary))
	d.do(s.session, statements...)
	return s
}

func (s *serializable) prepare() *serializable {
	s.d.Helper()
	var err error
	s.branch, err = s.d.receipt(s.session, "SELECT $.name_branch(true)")
	must(s.d, err)
	s.d.do(s.session, "CALL $.mark_branch('p="+s.branch.Name+"', 0)", "PREPARE TRANSACTION '"+s.branch.Name+"'")
	return s
}

func (s *serializable) validate(lockTimeoutMs int) error {
	defer s.d.try(s.session, "ROLLBACK")
	return s.d.try(s.session, "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE", fmt.Sprintf("CALL $.validate_branch('%s', %d)", s.branch.Name, lockTimeoutMs))
}

func (s *serializable) end(how string) { s.d.do(s.session, how+" PREPARED '"+s.branch.Name+"'") }

// validate_branch relies on behaviour that PostgreSQL's manual does not promise. 'make soak' runs this test on the
// oldest and on the newest supported version, and doctor warns of a newer one.
func TestValidateBranch(t *testing.T) {
	const isStale, mustWait = "40001", "55P03"

	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.app, "CREATE TABLE doctor (id int PRIMARY KEY, shifts int)", "INSERT INTO doctor VALUES (1, 0)")
	const read, overwrite = "SELECT * FROM doctor WHERE id = 1", "UPDATE doctor SET shifts = shifts + 1 WHERE id = 1"

	for name, conflict := range map[string]struct{ reads, writes []string }{
		"a row":                       {[]string{read}, []string{overwrite}},
		"a row that is missing":       {[]string{"SELECT * FROM doctor WHERE id > 1"}, []string{"INSERT INTO doctor SELECT (random() * 1e9)::int + 2, 0"}},
		"a read that is rolled back":  {[]string{"SAVEPOINT a", read, "ROLLBACK TO a"}, []string{overwrite}},
		"a write that is rolled back": {[]string{"SAVEPOINT a", overwrite, "ROLLBACK TO a"}, []string{overwrite}},
		"inside the calls of a hold":  {[]string{"SAVEPOINT a", read, "SAVEPOINT b"}, []string{"SAVEPOINT a", overwrite, "SAVEPOINT b"}},
	} {
		t.Run(name, func(t *testing.T) {
			inner := *d
			inner.T = t
			d := &inner

			// The reader is validated first, so the writer must wait until that has finished.
			reader := d.beginSerializable(conflict.reads...).prepare()
			must(d, reader.validate(1))
			writer := d.beginSerializable(conflict.writes...).prepare()
			d.mentions(writer.validate(1), mustWait, "transaction t must finish first")
			reader.end("COMMIT")
			must(d, writer.validate(1))
			writer.end("COMMIT")

			// The writer is validated first, so the reader must fail, both before and after the writer's commit.
			reader = d.beginSerializable(conflict.reads...)
			writer = d.beginSerializable(conflict.writes...).prepare()
			must(d, writer.validate(1))
			d.mentions(reader.prepare().validate(1), isStale, "has changed what this serializable one has read")
			writer.end("COMMIT")
			d.mentions(reader.validate(1), isStale)
			reader.end("ROLLBACK")
		})
	}

	// A branch that reads after the writer's prepare still gets the old row.
	writer := d.beginSerializable(overwrite).prepare()
	late := d.beginSerializable(read).prepare()
	d.mentions(late.validate(1), isStale)
	late.end("ROLLBACK")
	d.mentions(late.validate(1), isStale, "rolled back before its validation")
	writer.end("COMMIT")

	// A wait ends when the stale branch does.
	reader := d.beginSerializable(read).prepare()
	writer = d.beginSerializable(overwrite).prepare()
	validated := make(chan error)
	go func() { validated <- writer.validate(60_000) }()
	eventually.True(t, "the writer waits", func() bool {
		return d.text(d.root, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()") == "1"
	})
	reader.end("ROLLBACK")
	must(d, <-validated)

	// At another level it would find nothing, and pass every branch.
	for _, mode := range []string{"ISOLATION LEVEL REPEATABLE READ", "ISOLATION LEVEL SERIALIZABLE READ ONLY"} {
		d.mentions(d.try(d.app, "BEGIN "+mode, "CALL $.validate_branch('"+writer.branch.Name+"', 1)"), "SERIALIZABLE and READ WRITE")
		d.do(d.app, "ROLLBACK")
	}
	writer.end("ROLLBACK")
}

// Recovery brings prepared branches back, but not what they have conflicted with. So each must count as stale.
func TestValidateBranchAfterAFailover(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	before := d.beginSerializable("SELECT * FROM item").prepare()
	must(d, before.validate(1))

	standby, err := pgServer.Standby(t.Context())
	must(d, err)
	defer standby.Close()
	d.do(d.connectTo(standby.AdminDSN(d.name)), "SELECT pg_promote()")
	before.end("ROLLBACK")

	before.session = d.connectTo(standby.DSN(d.name, d.name))
	d.mentions(before.validate(1), "40001", "has changed what this serializable one has read")
}

// VACUUM FULL waits for the prepared branch, whose validation must therefore not wait for VACUUM FULL.
func TestValidateBranchDoesNotQueueBehindMaintenance(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	s := d.beginSerializable("SELECT * FROM item").prepare()

	maintenance := d.connect(d.adminUser)
	vacuumed := make(chan error)
	go func() { vacuumed <- d.try(maintenance, "VACUUM FULL $.marker") }()
	eventually.True(t, "VACUUM FULL waits", func() bool {
		return d.text(d.root, "SELECT count(*) FROM pg_locks WHERE relation = '$.marker'::regclass AND NOT granted") == "1"
	})

	d.do(s.session, "SET statement_timeout = '20s'")
	d.mentions(s.validate(60_000), "55P03")
	s.end("ROLLBACK")
	must(d, <-vacuumed)
}
