package request

import (
	"context"
	"log"
	"runtime/debug"
	"sync"
	"time"
)

// watches has a channel as a key for each request of this process whose callbacks are pending. It is closed when they
// have run or were dropped.
var watches sync.Map

// WaitForCallbacks waits for the callbacks that are pending now.
func WaitForCallbacks(ctx context.Context) error {
	for finished := range watches.Range {
		select {
		case <-finished.(chan struct{}):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// branchToWatch prefers a branch that has written, because any other may be on a read replica, which cannot prepare.
func (r *Request) branchToWatch() *Branch {
	for _, b := range r.branches {
		if b.mayHaveWritten {
			return b
		}
	}
	return r.branches[0]
}

// watch runs the callbacks of a service in the background, once its prepared branch has committed.
func (b *Branch) watch(callbacks []func()) {
	finished := make(chan struct{})
	watches.Store(finished, nil)

	go func() {
		defer func() {
			if p := recover(); p != nil { // as net/http does for the handler
				log.Printf("concordat: panic in a callback of transaction %s: %v\n%s", b.r.ID, p, debug.Stack())
			}
			watches.Delete(finished)
			close(finished)
		}()

		if b.awaitCommit() {
			for _, f := range callbacks {
				f()
			}
		}
	}()
}

// awaitCommit polls the database, which remembers a commit until a minute after the timeout.
func (b *Branch) awaitCommit() bool {
	ctx, cancel := context.WithTimeout(context.Background(), b.r.Remaining()+time.Minute)
	defer cancel()

	for pause := 10 * time.Millisecond; Sleep(ctx, pause); pause = min(pause*3/2, time.Second) {
		conn, err := b.connectAgain(ctx)
		if err != nil {
			continue
		}
		outcome, _ := b.protocol.outcome(ctx, conn)
		conn.Release(false)

		switch outcome {
		case "committed":
			return true
		case "absent":
			return false
		}
	}

	log.Printf("concordat: dropped the callbacks of transaction %s, because its database has not told the outcome in time", b.r.ID)
	return false
}
