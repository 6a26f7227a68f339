package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A promoted standby commits prepared branches, but rejects rollbacks and new branches until it is accepted.
func TestStandbyPromotion(t *testing.T) {
	primary := exclusiveServer(t, fast)
	b, s := openStoreOn(t, primary, Options{})
	ctx := within(t, 2*time.Minute)
	standby, err := primary.Standby(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := standby.Close(); err != nil {
			t.Error(err)
		}
	})
	committed, doomed := b.work("a", 1, addOne("a")), b.work("b", 2, addOne("b"))
	b.mustPrepare(s, committed)
	b.mustPrepare(s, doomed)
	admin := connect(t, primary.AdminDSN("postgres"))
	b.eventually(func() error {
		var caught bool
		err := admin.QueryRow(ctx, "SELECT coalesce(bool_and(replay_lsn >= pg_current_wal_lsn()), false) FROM pg_stat_replication").Scan(&caught)
		if err == nil && !caught {
			err = fmt.Errorf("the standby has not caught up")
		}
		return err
	})
	name := strings.TrimPrefix(b.dsn[strings.LastIndex(b.dsn, "/"):], "/")
	moved := standby.DSN(name, name)
	if _, err := Open(ctx, Options{Name: "suite", DSN: moved}); !participant.IsTransient(err) || !strings.Contains(err.Error(), "standby") {
		t.Errorf("on a standby: %v", err)
	}
	if err := primary.Kill(); err != nil {
		t.Fatal(err)
	}
	do(t, connect(t, standby.AdminDSN("postgres")), "SELECT pg_promote()")
	if err := b.crash(); err != nil {
		t.Fatal(err)
	}
	b.dsn, b.conn = moved, nil
	if s, err = b.open(ctx, Options{}); err != nil {
		t.Fatal(err)
	}
	if found, known := s.Instance(); found == known || known[:strings.IndexByte(known, '/')] != found[:strings.IndexByte(found, '/')] {
		t.Errorf("instance %s, bound to %s; want another timeline of the same system", found, known)
	}
	b.mustHold(s, committed, doomed)
	b.mustSettle(s.Commit(ctx, committed.Ref))
	b.mustCount("a", 1)
	if st, err := s.Rollback(ctx, doomed.Ref); !participant.IsTransient(err) {
		t.Errorf("Rollback before the instance was accepted: %v, %v", st, err)
	}
	b.mustAbort(s, b.work("c", 3, addOne("b")), pb.Reason_FAILED)
	if err := acceptCurrent(ctx, s); err != nil {
		t.Fatal(err)
	}
	b.mustSettle(s.Rollback(ctx, doomed.Ref))
	b.mustPrepare(s, b.work("c", 3, addOne("b")))
	b.mustSettle(s.Rollback(context.WithoutCancel(ctx), b.work("c", 3, addOne("b")).Ref))
	if err := primary.Restart(context.Background()); err != nil { // for the clean-up
		t.Fatal(err)
	}
}
