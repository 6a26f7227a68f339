package mysql

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// These tests show that nothing which another account writes makes a query of the agent fail. The server shows XIDs
// and sessions to all tests, so those that have odd ones are not parallel.

func TestForeignXIDsAreListedEscaped(t *testing.T) {
	a := newApplication(t)
	t.Cleanup(func() { rollBackAll(t) })
	ours := a.prepare()

	var foreign []string
	for i, name := range []string{"caf\xe9", "\x00'\\\n", "😀", "cncd" + strings.Repeat("\xff", 60)} {
		xid := xidLiteral([]byte(name), []byte(name), xidFormat)
		c := a.conn()
		mustExec(t, c, "XA START "+xid, fmt.Sprintf("INSERT INTO counts VALUES ('%d', 1)", i), "XA END "+xid, "XA PREPARE "+xid)
		discard(c)
		foreign = append(foreign, xid)
	}

	a.m = open(t, a.options)
	mustHold(t, a.m)
	a.mustList(ours)
	census, err := a.m.Census(t.Context())
	must(t, err)
	_, err = proto.Marshal(census)
	must(t, err)
	for _, xid := range foreign {
		isListed := func(p *pb.PreparedTransaction) bool { return p.GetName() == xid && p.GetOwner() == sqlbranch.Foreign }
		if !slices.ContainsFunc(census.GetPrepared(), isListed) {
			t.Errorf("%s is missing from %v", xid, census)
		}
	}
	a.mustSettle(done, commitOf(ours))
}

func TestMalformedMarkersHideNoOthers(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	zeroDate, farFuture := a.prepare(), a.prepare()
	a.mustSettle(done, abortOf(zeroDate), abortOf(farFuture))

	c := a.conn()
	mustExec(t, c, "SET sql_mode = ''")
	for name, deadline := range map[string]string{
		zeroDate.Name: "0000-00-00", farFuture.Name: "9999-12-31",
		"": "2000-01-01", "caf\xe9'\\": "2000-00-00", zeroDate.ID + ":" + zeroDate.Run + ":\xff": "2000-01-01", "\xff": "2000-01-01",
	} {
		mustExec(t, c, fmt.Sprintf("INSERT INTO %s VALUES (X'%x', '%s', 0, NULL, '%s')", a.m.server.Table("concordat_marker"), name, a.options.Name, deadline))
	}

	a.mustHaveMarkers(zeroDate, farFuture)
	first, err := a.m.Markers(t.Context(), "", 1) // its second page starts after a malformed name
	if err != nil || len(first) != 1 {
		t.Errorf("the first page is %v, %v", first, err)
	}
	found, err := a.m.FindApplications(t.Context(), []string{zeroDate.ID + ":" + zeroDate.Run})
	if err != nil || len(found) != 1 {
		t.Errorf("the markers of the run are %v, %v", found, err)
	}
	_, err = a.m.Poll(t.Context())
	must(t, err)
	a.mustList()
}

func TestOtherSessionsStatementsBreakNoQuery(t *testing.T) {
	a := newApplication(t)
	b := a.prepare()

	// Each statement waits for the branch's row, so the lists of sessions and of transactions both show it.
	var sessions sync.WaitGroup
	defer sessions.Wait()
	wait := " FROM counts WHERE k = '" + b.ID + "' FOR UPDATE -- concordat_marker"
	statements := []string{"SELECT _binary'caf\xe9\xff'" + wait, "SELECT '😀'" + wait}
	for _, statement := range statements {
		c := a.conn()
		mustExec(t, c, "SET innodb_lock_wait_timeout = 600")
		sessions.Go(func() { _, _ = c.ExecContext(context.Background(), statement) })
	}
	rebuilt := a.startRebuild(a.m.server.Table("concordat_marker"))
	defer func() {
		mustExec(t, mariaDB.Admin(), "XA ROLLBACK "+xidOf(b))
		must(t, rebuilt())
	}()

	ctx := branchtest.Context(t)
	eventually.True(t, "the statements wait", func() bool {
		waits, err := a.m.readMonitor(ctx)
		must(t, err)
		maps.DeleteFunc(waits, func(_ uint64, t monitored) bool { return !t.isWaiting })
		return len(waits) >= len(statements)
	})

	if blocker, err := a.m.FindBlocker(ctx); err != nil || blocker == nil || blocker.User != "root" {
		t.Errorf("FindBlocker = %v, %v", blocker, err)
	}
	_, err := a.m.EndExpired(ctx)
	must(t, err)
	_, err = a.m.LongRunning(ctx)
	must(t, err)
	_, err = a.m.Census(ctx)
	must(t, err)
	_, err = a.m.censusForMetrics(ctx)
	must(t, err)

	var findings sqlbranch.Findings
	must(t, a.m.diagnoseServer(ctx, &findings))
	for _, f := range findings {
		if f.GetLevel() != pb.Finding_FINE {
			t.Errorf("doctor reports %v", f)
		}
	}

	victim := a.conn()
	mustExec(t, victim, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
	var id uint64
	must(t, victim.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&id))
	waits, err := a.m.readMonitor(ctx)
	if err != nil || waits[id].isWaiting {
		t.Errorf("an idle session waits for a lock: %v, %v", waits, err)
	}
	_, err = a.m.ListSessions(ctx)
	must(t, err)
	must(t, a.m.endSession(ctx, id))
}
