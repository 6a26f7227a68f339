package databases

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// Two interactive transfers deadlock across the databases, and the leader or an agent is killed just as the cycle closes.
// The deadlock still ends long before their timeout, both commit, and the data are consistent.
func TestKilledDuringADeadlock(t *testing.T) {
	const timeout = time.Minute
	w := newFixture(t)
	l := newLoad(w, databases...)
	l.Client = w.newLibraryClient()
	pools := w.wrappedPools()

	for _, v := range w.victims()[len(databases):] { // not the servers
		var holding, transfers sync.WaitGroup
		holding.Add(2)
		var runs atomic.Int32

		for _, order := range [][]string{{pg, maria}, {maria, pg}} {
			number := l.NextNumber() * accounts // both use the first account
			meet := sync.OnceFunc(func() { holding.Done(); holding.Wait() })
			transfers.Go(func() {
				defer meet()
				r := workload.Request{Kind: workload.Interactive, Number: number, Begun: time.Now()}
				result, err := l.Client.Transaction(within(t), func(ctx context.Context) error {
					runs.Add(1)
					for _, kind := range order {
						for _, statement := range l.Statements(kind, number) {
							if _, err := pools[kind].ExecContext(ctx, statement); err != nil {
								return err
							}
						}
						meet()
					}
					return nil
				}, concordat.WithTimeout(timeout), concordat.WithMaxRetries(1000))
				r.ID, r.Err = result.ID, err
				l.Record(r)
			})
		}

		holding.Wait()
		start := time.Now()
		must(t, errors.Join(v.kill(), v.restart()))
		transfers.Wait()
		t.Logf("%s: %d runs in %s", v.name, runs.Load(), time.Since(start).Round(time.Millisecond))
		if time.Since(start) > timeout/2 || runs.Load() < 3 {
			t.Errorf("%s: the deadlock did not occur, or lasted until the timeout", v.name)
		}
		w.Reachable(3)
	}

	w.nothingPrepared(*settleLimit)
	must(t, l.Audit(l.contents()))
	if failed := l.Matching(func(r workload.Request) bool { return r.Err != nil }); len(failed) > 0 {
		t.Errorf("these transfers failed: %v", failed)
	}
}
