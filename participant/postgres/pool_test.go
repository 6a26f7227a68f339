package postgres

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestBranchesCauseNoConnectionStorm(t *testing.T) {
	t.Parallel()
	_, dsn := newDatabase(t, server)
	slow, answer := context.WithCancel(t.Context())
	defer answer()

	var opened atomic.Bool
	s := mustOpen(t, Options{DSN: dsn, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		if opened.Load() {
			<-slow.Done()
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}})
	opened.Store(true)

	var branches errgroup.Group
	for range 10 {
		branches.Go(func() error {
			conn, err := s.acquire(within(t), s.work)
			if err == nil {
				conn.Release()
			}
			return err
		})
	}
	eventually.True(t, "branches are connecting", func() bool { return s.work.Stat().ConstructingConns() >= sqlbranch.MaxConnecting })

	impatient, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := s.acquire(impatient, s.work); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a branch that waits beyond its deadline got %v", err)
	}
	if n := s.work.Stat().ConstructingConns(); n != sqlbranch.MaxConnecting {
		t.Errorf("%d connections are being opened, want %d", n, sqlbranch.MaxConnecting)
	}

	answer()
	must(t, branches.Wait())
}

// The work that waits at a takeover runs on the sessions that the standby has kept open, even if no login succeeds.
func TestTakeoverUsesOpenSessions(t *testing.T) {
	t.Parallel()
	_, dsn := newDatabase(t, server)
	slow, answer := context.WithCancel(t.Context())
	defer answer()

	var tookOver atomic.Bool
	s := mustOpen(t, Options{DSN: dsn, Work: Statements, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		if tookOver.Load() {
			<-slow.Done()
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}})
	eventually.True(t, "the standby has its sessions", func() bool {
		s.KeepWarm(t.Context())
		return s.work.Stat().IdleConns() == 1 && s.settlers.Stat().IdleConns() == 1
	})
	tookOver.Store(true)

	var callers errgroup.Group
	for _, p := range []*pool{s.work, s.settlers} {
		const waiting = 6
		first, err := s.acquire(within(t), p)
		must(t, err)

		var served atomic.Int32
		for range waiting {
			callers.Go(func() error {
				conn, err := s.acquire(within(t), p)
				if err == nil {
					served.Add(1)
					conn.Release()
				}
				return err
			})
		}
		eventually.True(t, "the pool grows", func() bool { return p.Stat().ConstructingConns() >= sqlbranch.MaxConnecting })
		first.Release()
		eventually.True(t, "a waiting caller gets the open session", func() bool { return served.Load() > 0 })
	}

	answer()
	must(t, callers.Wait())
}

func TestOneSessionSettlesBatchesWhileLoginsFail(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	var refuses atomic.Bool
	s := mustOpen(t, Options{DSN: b.dsn, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		if refuses.Load() {
			return nil, &net.DNSError{Err: "no such host"}
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}})
	_, toCommit := prepareMany(t, s, "c", 3)
	_, toRollBack := prepareMany(t, s, "r", 3)

	refuses.Store(true)
	if committed, rolledBack := s.commitBatch(toCommit), s.rollbackBatch(toRollBack); len(committed) != 3 || len(rolledBack) != 3 {
		t.Errorf("committed %v, rolled back %v", committed, rolledBack)
	}
	b.mustCount("c0", 1)
	b.mustCount("r0", 0)
}
