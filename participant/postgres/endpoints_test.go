package postgres

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// hang returns a Work that executes the payload, signals reached, and blocks until on is closed.
func hang(reached chan<- struct{}, on <-chan struct{}) Work {
	return func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		result, err := Statements(ctx, tx, w)
		reached <- struct{}{}
		<-on
		return result, err
	}
}

// second opens another endpoint of the same participant.
func (b *fixture) second() *Store {
	b.t.Helper()
	s, err := Open(within(b.t, testTimeout), Options{Name: "suite", DSN: b.dsn})
	if err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(s.Close)
	return s
}

// Two endpoints never execute the same id concurrently.
func TestEndpointsDoNotExecuteSameID(t *testing.T) {
	reached, on := make(chan struct{}), make(chan struct{})
	b, one := openStore(t, Options{Work: hang(reached, on)})
	two := b.second()
	w := b.work("t", 1, addOne("k"))
	ended := make(chan participant.Vote)
	go func() { ended <- b.vote(one, w) }()
	<-reached
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	if v, err := two.Prepare(ctx, w); !participant.IsTransient(err) {
		t.Errorf("second endpoint: %v, %v; want a transient error", v, err)
	}
	close(on)
	if v := <-ended; v.Kind != pb.Vote_VOTE_PREPARED {
		t.Errorf("first endpoint: %v %s, want PREPARED", v.Kind, v.Message)
	}
	b.mustPrepare(two, w)
	b.mustSettle(two.Commit(ctx, w.Ref))
	b.mustCount("k", 1)
}

// When Rollback and Prepare race at two endpoints, the branch is never prepared after the acknowledged Rollback.
func TestRollbackAgainstPrepare(t *testing.T) {
	b, one := openStore(t, Options{})
	two := b.second()
	race(t, func(i int) error {
		key := fmt.Sprintf("k%d", i)
		w := b.work(key, uint64(i)+1, addOne(key))
		ctx, cancel := context.WithTimeout(context.Background(), 2*testTimeout)
		defer cancel()
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = one.Prepare(ctx, w) }) // any vote, or an error, will do
		err := b.checkDone(two.Rollback(ctx, w.Ref))
		if err != nil {
			err = fmt.Errorf("rollback of %s: %w", key, err)
		}
		wg.Wait()
		if v, err2 := two.Prepare(ctx, w); err2 != nil || v.Code != pb.Reason_SUPERSEDED {
			err = fmt.Errorf("%s after the rollback: %v (%s), %v", key, v.Kind, v.Message, err2)
		}
		return err
	})
	b.mustHold(one)
	for i := range races {
		b.mustCount(fmt.Sprintf("k%d", i), 0)
	}
}

// When a Rollback races with a takeover by a newer attempt, the newer attempt can commit in either order.
func TestRollbackAgainstTakeOver(t *testing.T) {
	b, one := openStore(t, Options{})
	two := b.second()
	race(t, func(i int) error {
		key := fmt.Sprintf("k%d", i)
		w, newer := b.work(key, uint64(i)+1, addOne(key)), b.work(key, uint64(i)+1000, addOne(key))
		ctx, cancel := context.WithTimeout(context.Background(), 2*testTimeout)
		defer cancel()
		if v, err := one.Prepare(ctx, w); err != nil || v.Kind != pb.Vote_VOTE_PREPARED {
			return fmt.Errorf("%s: %v, %v", key, v.Kind, err)
		}
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = two.Rollback(ctx, w.Ref) })
		v, err := one.Prepare(ctx, newer)
		wg.Wait()
		if err != nil || v.Kind != pb.Vote_VOTE_PREPARED {
			return fmt.Errorf("%s, the newer attempt: %v (%s), %v", key, v.Kind, v.Message, err)
		}
		if err := b.checkDone(two.Commit(ctx, newer.Ref)); err != nil {
			return fmt.Errorf("%s: commit of the newer attempt: %w", key, err)
		}
		return nil
	})
	b.mustHold(one)
	for i := range races {
		b.mustCount(fmt.Sprintf("k%d", i), 1)
	}
}

const races = 40

// race runs try for several i at a time.
func race(t *testing.T, try func(i int) error) {
	var wg sync.WaitGroup
	slots := make(chan struct{}, 4)
	for i := range races {
		wg.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			if err := try(i); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
}
