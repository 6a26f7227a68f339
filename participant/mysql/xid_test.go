package mysql

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// rotateBinaryLog hides the XIDs that were used so far from MySQL's crash recovery, which reads only the last file.
func rotateBinaryLog(t *testing.T) {
	t.Helper()
	mustExec(t, mariaDB.Admin(), "FLUSH BINARY LOGS")
}

func crashServer(t *testing.T) {
	t.Helper()
	must(t, mariaDB.Kill())
	must(t, mariaDB.Restart(t.Context()))
}

// If the agent and the applications used different format ids, MySQL's crash recovery would roll this branch back.
func TestApplicationBranchSurvivesACrashAfterASubmittedOne(t *testing.T) {
	a := newApplication(t)
	rotateBinaryLog(t)
	mustRun(t, a.m, sqlWork("t", 1, plain("INSERT INTO counts VALUES ('submitted', 1)")))
	prepared := a.prepare()

	crashServer(t)

	branchtest.Admit(t, a.m, branchtest.Binding)
	a.mustSettle(done, commitOf(prepared))
	mustCount(t, a.db, prepared.ID, 1)
}

// Two databases of one server get the same payload, whose digest has a zero byte. If that byte were in their XIDs,
// the crash recovery of MySQL 8.0.31 would take the two branches for one, and roll back both. 8.4 does not.
func TestBranchesWithAZeroInTheirDigestSurviveACrash(t *testing.T) {
	var w participant.Work
	for i := 0; w.ID == "" || w.Digest[0] != 0; i++ {
		w = work("t", 1, fmt.Sprint("k", i))
	}

	firstDSN, _ := newDatabase(t)
	secondDSN, secondDB := newDatabase(t)
	first := open(t, Options{Name: "first", DSN: firstDSN, Work: count})
	second := open(t, Options{Name: "second", DSN: secondDSN, Work: count})
	mustPrepare(t, first, w)
	mustPrepare(t, second, w)
	rotateBinaryLog(t)
	mustSettle(t, first.Rollback, w, done)

	crashServer(t)

	mustHold(t, second, w)
	mustSettle(t, second.Rollback, w, done)
	mustCount(t, secondDB, string(w.Payload), 0)
}

// Another program's format id endangers our branches on MySQL, also after that program's branch has ended.
func TestOtherFormatIDIsReported(t *testing.T) {
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	conn, err := db.Conn(t.Context())
	must(t, err)
	defer conn.Close()
	defer rotateBinaryLog(t) // later tests crash the server

	// adviceAfter runs a foreign branch, which a census sees, and returns the advice of Diagnose.
	adviceAfter := func(format int) string {
		xid := fmt.Sprintf("'other','program',%d", format)
		mustExec(t, conn, "XA START "+xid, "INSERT INTO counts VALUES ('other', 1)", "XA END "+xid, "XA PREPARE "+xid)
		_, err := m.Census(t.Context())
		must(t, err)
		mustExec(t, conn, "XA ROLLBACK "+xid)

		findings, err := m.Diagnose(t.Context())
		must(t, err)
		for _, f := range findings {
			if f.GetSubject() == "XA format ids" && f.GetLevel() == pb.Finding_ADVICE {
				return f.GetMessage()
			}
		}
		return ""
	}

	if advice := adviceAfter(1); advice != "" {
		t.Errorf("the default format id is reported: %s", advice)
	}
	if advice := adviceAfter(131077); strings.Contains(advice, "131077") != mariaDB.IsMySQL() {
		t.Errorf("on %s, the advice about another format id is %q", mariaDB.Name, advice)
	}
}

// The agent cannot know who rolled a branch back, so it names the server's crash recovery too.
func TestLostBranchIsNotBlamedOnlyOnAnOperator(t *testing.T) {
	a := newApplication(t)
	submitted := sqlWork("t", 1, plain("INSERT INTO counts VALUES ('submitted', 1)"))
	interactive := a.prepare()
	mustPrepare(t, a.m, submitted)
	mustExec(t, a.db, "XA ROLLBACK "+a.m.xid(submitted.Ref), "XA ROLLBACK "+xidOf(interactive))

	lost, err := a.m.Commit(t.Context(), submitted.Ref)
	must(t, err)

	for _, st := range append(a.mustSettle(pb.Settled_HEURISTIC_HAZARD, commitOf(interactive)), lost) {
		if !strings.Contains(st.Message, "crash") || strings.Contains(st.Message, "format id") != mariaDB.IsMySQL() {
			t.Errorf("%v: %s", st.Settled, st.Message)
		}
	}
}
