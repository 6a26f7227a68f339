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

// inBackground runs callbacks of a service in a goroutine for which WaitForCallbacks waits.
func inBackground(id string, run func()) {
	finished := make(chan struct{})
	watches.Store(finished, nil)

	go func() {
		defer func() {
			if p := recover(); p != nil { // as net/http does for the handler
				log.Printf("concordat: panic in a callback of transaction %s: %v\n%s", id, p, debug.Stack())
			}
			watches.Delete(finished)
			close(finished)
		}()
		run()
	}()
}

// rolledBack runs the callbacks of work that a service has rolled back itself.
func (c Callbacks) rolledBack(id string) {
	if len(c) > 0 {
		inBackground(id, func() { c.Run(false) })
	}
}

// watch runs the callbacks of a service in the background, once its prepared branch is settled.
func (b *Branch) watch(callbacks Callbacks) {
	inBackground(b.r.ID, func() {
		if committed, known := b.awaitOutcome(); known {
			callbacks.Run(committed)
		} else {
			log.Printf("concordat: dropped the callbacks of transaction %s, because its database has not told the outcome in time", b.r.ID)
		}
	})
}

// markerLife is for how long after the request's timeout the database keeps the marker of a watched branch.
const markerLife = time.Minute

// awaitOutcome polls the database for as long as that remembers a commit.
func (b *Branch) awaitOutcome() (committed, known bool) {
	forgotten := time.Now().Add(b.r.Remaining() + markerLife)
	ctx, cancel := context.WithDeadline(context.Background(), forgotten)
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
			return true, true
		case "absent": // a late answer may also be about a commit whose marker is gone
			return false, time.Now().Before(forgotten)
		}
	}
	return false, false
}
