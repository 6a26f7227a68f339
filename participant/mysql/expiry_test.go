package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestEndExpired(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	mustExec(t, mariaDB.Admin(), "REVOKE "+either("CONNECTION ADMIN", "CONNECTION_ADMIN")+" ON *.* FROM "+a.m.server.Role())
	a.m = open(t, a.options)
	running, finished, frozen := a.conn(), a.conn(), a.conn()
	b := a.start(running)
	deadlineLock := fmt.Sprintf(sqlDeadlineLock, "DATABASE()", "CONNECTION_ID()", strings.Replace(myschema.SQLTick, "UTC_TIMESTAMP(3)", "@concordat_deadline", 1))
	short := func(c *sql.Conn) {
		mustExec(t, c, "CALL concordat_begin_branch('"+newRun()+"', 60000, 1, false, NULL, 5)")
		if text(t, c, "SELECT RELEASE_LOCK("+deadlineLock+") IS TRUE") != "1" {
			t.Fatal("the procedure has not taken the lock that the agent looks for")
		}
		// A short deadline, without the server's own timeouts.
		mustExec(t, c, "SET @concordat_deadline = UTC_TIMESTAMP(3) + INTERVAL 1 SECOND",
			"SET @concordat_deadline_lock = "+deadlineLock, "DO GET_LOCK(@concordat_deadline_lock, 0)")
	}
	short(finished)
	mustExec(t, finished, "CALL concordat_end_branch(true)")
	short(frozen)
	// A session cannot have another one killed.
	mustExec(t, finished, "DO GET_LOCK("+fmt.Sprintf(sqlDeadlineLock, "DATABASE()", text(t, running, "SELECT CONNECTION_ID()"), myschema.SQLTick)+", 0)")
	session := text(t, frozen, "SELECT CONNECTION_ID()")

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var denied error
	for range retry.Tries(ctx, 50*time.Millisecond, 50*time.Millisecond) {
		if _, denied = a.m.EndExpired(ctx); denied != nil {
			break
		}
	}
	finding, err := killFinding(t, a.m)
	if err != nil || finding.GetLevel() != pb.Finding_ADVICE || !strings.Contains(denied.Error(), "session "+session+" belongs to another user") {
		t.Fatal(finding, err, denied)
	}
	_, grant, _ := strings.Cut(finding.GetMend(), "run: ")
	grant, _, _ = strings.Cut(grant, ";")
	mustExec(t, mariaDB.Admin(), grant)
	restarted := open(t, a.options)
	if ended, err := restarted.EndExpired(ctx); err != nil || fmt.Sprint(ended) != "["+session+"]" {
		t.Errorf("killed %v, %v; want %s", ended, err, session)
	}
	if finding, err = killFinding(t, restarted); err != nil || !strings.Contains(finding.GetMessage(), "every user") {
		t.Error(finding, err)
	}
	mustExec(t, finished, "DO 0")
	mustExec(t, running, rollbackSteps(b)...)
}

// MySQL 9.7 fails to list its sessions while one of them runs a statement with an emoji. That statement may be waiting for
// a branch that only the agent can end.
func TestStatementWithAnEmojiHindersNothing(t *testing.T) {
	a := newApplication(t)
	running, waiting := a.conn(), a.conn()
	b := a.start(running)
	lock := "'" + b.ID + "'"
	mustExec(t, running, "DO GET_LOCK("+lock+", 0)")
	mustExec(t, waiting, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
	session := text(t, waiting, "SELECT CONNECTION_ID()")

	ended := make(chan error, 1)
	go func() {
		_, err := waiting.ExecContext(t.Context(), "DO GET_LOCK("+lock+", 600), '\U0001F600'")
		ended <- err
	}()
	eventually.True(t, "the statement waits", func() bool {
		return text(t, running, "SELECT COUNT(*) FROM "+a.m.server.SQLProcesslist()+" WHERE info IS NOT NULL AND id = "+session) == "1"
	})

	restarted := open(t, a.options)
	polled, err := restarted.Poll(t.Context())
	if err != nil || !polled.Branches {
		t.Errorf("the poll has missed the running branch: %v", err)
	}
	_, err = restarted.EndExpired(t.Context())
	must(t, err)

	mustExec(t, running, "DO RELEASE_LOCK("+lock+")")
	must(t, <-ended)
	mustExec(t, running, rollbackSteps(b)...)
}

func killFinding(t *testing.T, m *manager) (*pb.Finding, error) {
	var findings sqlbranch.Findings
	err := m.diagnoseKill(t.Context(), &findings)
	return findings[0], err
}
