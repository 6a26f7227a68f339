package postgres

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/branchtest"
)

// A promoted standby commits prepared branches, but rejects rollbacks and new branches until it is accepted.
func TestStandbyPromotion(t *testing.T) {
	primary := exclusiveServer(t, fast)
	b, s := openStoreOn(t, primary, Options{})
	ctx := within(t)
	standby, err := primary.Standby(t.Context())
	must(t, err)
	t.Cleanup(func() { must(t, standby.Close()) })
	committed, doomed := work("a", 1, addOne("a")), work("b", 2, addOne("b"))
	mustPrepare(t, s, committed)
	mustPrepare(t, s, doomed)
	admin := connect(t, primary.AdminDSN("postgres"))
	eventually(t, func() error {
		if number(t, admin, "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_lsn()") == 0 {
			return errors.New("the standby has not caught up")
		}
		return nil
	})
	moved := standby.DSN(b.name, b.name)
	branchtest.MustBeTransient(t, tryOpen(t, Options{Name: "suite", DSN: moved}), "standby")
	must(t, primary.Kill())
	do(t, connect(t, standby.AdminDSN("postgres")), "SELECT pg_promote()")
	b.crash()
	b.dsn, b.conn = moved, nil
	s, err = b.open(ctx, Options{})
	must(t, err)
	if found, known := s.Instance(); found == known || known[:strings.IndexByte(known, '/')] != found[:strings.IndexByte(found, '/')] {
		t.Errorf("instance %s, bound to %s; want another timeline of the same system", found, known)
	}
	mustHold(t, s, committed, doomed)
	mustSettle(t, s.Commit, committed, done)
	b.mustCount("a", 1)
	_, err = s.Rollback(ctx, doomed.Ref)
	branchtest.MustBeTransient(t, err, "accept-instance")
	mustAbort(t, s, work("c", 3, addOne("b")), pb.Reason_FAILED)
	branchtest.Accept(t, s)
	mustSettle(t, s.Rollback, doomed, done)
	mustPrepare(t, s, work("c", 3, addOne("b")))
	mustSettle(t, s.Rollback, work("c", 3, addOne("b")), done)
	must(t, primary.Restart(context.Background())) // for the clean-up
}
