package postgres

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/statements"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/dbserver"
)

const testTimeout = 2 * time.Minute // generous, for loaded machines

func bind(t testing.TB, s *Store, cluster string) {
	t.Helper()
	if err := s.Bind(within(t, testTimeout), participant.Binding{ClusterID: cluster, Generation: 1, Term: 1}); err != nil {
		t.Fatal(err)
	}
}

// openStore opens a Store on a new database of the shared server and binds it to a cluster.
func openStore(t testing.TB, o Options) (*fixture, *Store) {
	t.Helper()
	return openStoreOn(t, server, o)
}

func openStoreOn(t testing.TB, p *dbserver.Postgres, o Options) (*fixture, *Store) {
	t.Helper()
	b := newFixture(t, p)
	s, err := b.open(within(t, testTimeout), o)
	if err != nil {
		t.Fatal(err)
	}
	bind(t, s, "c1")
	return b, s
}

// work returns a branch with attempt 1.1.n.
func (b *fixture) work(id string, n uint64, list ...statements.Statement) participant.Work {
	b.t.Helper()
	p := payload(b.t, list...)
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: n}
	return participant.Work{Ref: participant.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf(p)}, Priority: a, Payload: p}
}

func sql(text string, args ...any) statements.Statement {
	return statements.Statement{SQL: text, Args: args}
}

func (b *fixture) vote(s *Store, w participant.Work) participant.Vote {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	v, err := s.Prepare(ctx, w)
	if err != nil {
		b.t.Fatalf("Prepare of %s: %v", w.ID, err)
	}
	return v
}

func (b *fixture) mustPrepare(s *Store, w participant.Work) participant.Vote {
	b.t.Helper()
	v := b.vote(s, w)
	if v.Kind != pb.Vote_VOTE_PREPARED {
		b.t.Fatalf("Prepare of %s voted %v (%v: %s)", w.ID, v.Kind, v.Code, v.Message)
	}
	return v
}

func (b *fixture) mustAbort(s *Store, w participant.Work, code pb.Reason_Code) participant.Vote {
	b.t.Helper()
	v := b.vote(s, w)
	if v.Kind != pb.Vote_VOTE_ABORTED || v.Code != code {
		b.t.Fatalf("Prepare of %s voted %v (%v: %s), want ABORTED(%v)", w.ID, v.Kind, v.Code, v.Message, code)
	}
	return v
}

// checkDone returns an error unless the settlement is DONE.
func (b *fixture) checkDone(st participant.Settlement, err error) error {
	if err == nil && st.Settled != pb.Settled_SETTLED_DONE {
		err = fmt.Errorf("settled as %v: %s", st.Settled, st.Message)
	}
	return err
}

func (b *fixture) mustSettle(st participant.Settlement, err error) {
	b.t.Helper()
	if err := b.checkDone(st, err); err != nil {
		b.t.Fatal(err)
	}
}

// eventually retries try until it succeeds.
func (b *fixture) eventually(try func() error) {
	b.t.Helper()
	for end := time.Now().Add(3 * testTimeout); ; time.Sleep(20 * time.Millisecond) {
		err := try()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			b.t.Fatal(err)
		}
	}
}

func (b *fixture) mustCount(key string, want int64) {
	b.t.Helper()
	if got, err := b.effect(within(b.t, testTimeout), key); err != nil || got != want {
		b.t.Fatalf("the count of %s is %d, %v; want %d", key, got, err, want)
	}
}

func (b *fixture) mustHold(s *Store, want ...participant.Work) {
	b.t.Helper()
	got, err := s.Held(within(b.t, testTimeout))
	if err != nil || len(got) != len(want) {
		b.t.Fatalf("Held = %v, %v; want %d branches", got, err, len(want))
	}
	for i, w := range want {
		if got[i].Ref != w.Ref {
			b.t.Fatalf("Held returned %v, want %v", got[i].Ref, w.Ref)
		}
	}
}

// waitFor waits until exactly want other sessions match a condition on pg_stat_activity.
func (b *fixture) waitFor(want int, condition string) {
	b.t.Helper()
	conn := connect(b.t, b.dsn)
	b.eventually(func() error {
		var n int
		err := conn.QueryRow(within(b.t, testTimeout), "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND "+condition).Scan(&n)
		if err == nil && n != want {
			err = fmt.Errorf("%d sessions with %s, want %d", n, condition, want)
		}
		return err
	})
}
