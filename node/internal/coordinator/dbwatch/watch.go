package dbwatch

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// watchPause is the interval between a watcher's rounds. While no instance is in use, the interval is searchPause,
	// for up to searchEagerlyFor.
	watchPause       = time.Second
	searchPause      = 250 * time.Millisecond
	searchEagerlyFor = time.Minute
)

// Deps is what the watchers need.
type Deps struct {
	State   *replicated.State
	Clients *participants.Clients
	Log     hclog.Logger
	// AlertAfter is how long too few agents may reach a server before an alert fires.
	AlertAfter time.Duration
	// CurrentStamp returns the stamp that a restore point may be writing now, or "".
	CurrentStamp func() string
}

// Watchers has the watcher of each participant. It is safe for concurrent use.
type Watchers struct {
	Deps

	mu     sync.Mutex // guards byName
	byName map[string]*watcher
}

// New returns the Watchers of one leadership.
func New(d Deps) *Watchers { return &Watchers{Deps: d, byName: map[string]*watcher{}} }

// watcher follows one database from server to server.
type watcher struct {
	*Deps
	name     string // of the participant
	client   *participants.Client
	timeouts databaseTimeouts

	// turn is held for a round of a watcher, or for an operator's request. It guards the next fields.
	turn           *semaphore.Weighted
	nextSurvey     time.Duration // in State.Now, as are the next two
	nextCheck      time.Duration // see recheckShare
	minoritySince  time.Duration // when the sole instance was first seen with only a minority of agents, or 0
	writtenEpoch   uint32        // the epoch in which this leader has last written the participant's row
	witnesses      []string      // the agents that have last reached the current instance; nil until this leader has seen any
	failurePending bool          // something has failed since the last new connection

	reconnectedAt atomic.Int64 // State.Now after a round has last asked for a new connection
	backoffUntil  atomic.Int64 // in State.Now; see backOff
	hasNewAgent   atomic.Bool  // an agent has registered since the last survey, and its address may lead anywhere

	ambiguity atomic.Pointer[pb.Alert] // the alert ambiguous_primary, or nil
}

// watcherOf returns the watcher of a participant, creating it on first use.
func (ws *Watchers) watcherOf(name string) *watcher {
	client := ws.Clients.Get(name)

	ws.mu.Lock()
	defer ws.mu.Unlock()
	if ws.byName[name] == nil {
		ws.byName[name] = &watcher{Deps: &ws.Deps, name: name, client: client, turn: semaphore.NewWeighted(1)}
	}
	return ws.byName[name]
}

// Watch keeps an instance of a participant's database admitted and its watermark current, until ctx ends.
func (ws *Watchers) Watch(ctx context.Context, participant string) {
	ws.watcherOf(participant).run(ctx)
}

// AgentJoined makes the next round ask all agents, because the address of one that has just registered may point to any
// server. If no instance is admitted, it runs that round, so that a new database is usable when the registration returns.
func (ws *Watchers) AgentJoined(ctx context.Context, participant string) {
	w := ws.watcherOf(participant)
	w.hasNewAgent.Store(true)
	if w.client.Pending() != nil {
		w.watchOnce(ctx, false)
	}
}

// run repeats watchOnce until ctx ends.
func (w *watcher) run(ctx context.Context) {
	select {
	case <-w.client.Probed():
	case <-ctx.Done():
	}

	lastInUse := w.State.Now()
	for afterFailure := false; ctx.Err() == nil; {
		pause := watchPause
		if w.watchOnce(ctx, afterFailure) {
			lastInUse = w.State.Now()
		} else if w.State.Now()-lastInUse < searchEagerlyFor && !w.client.Blocked() {
			pause = searchPause
		}
		afterFailure = w.awaitRound(ctx, pause)
	}
}

// awaitRound waits for pause, or until ctx ends. A failure shortens the wait as far as reconnectPause and the backoff allow.
func (w *watcher) awaitRound(ctx context.Context, pause time.Duration) (afterFailure bool) {
	due := w.State.Now() + pause
	select {
	case <-ctx.Done():
		return false
	case <-time.After(pause):
		return false
	case <-w.client.Failures():
	}

	mayReconnectAt := max(time.Duration(w.reconnectedAt.Load())+reconnectPause, time.Duration(w.backoffUntil.Load()))
	due = min(due, mayReconnectAt)
	return retry.Sleep(ctx, due-w.State.Now()) == nil
}

// watchOnce runs one round. It reports whether the database is healthy, and returns true for a participant without a database.
func (w *watcher) watchOnce(ctx context.Context, afterFailure bool) (ok bool) {
	if w.turn.Acquire(ctx, 1) != nil {
		return false
	}
	defer w.turn.Release(1)

	r := w.State.Participant(w.name)
	if !participants.Callable(r) || r.Database == nil {
		w.ambiguity.Store(nil)
		w.client.SetBlocked(false)
		return true
	}

	found := w.findInstance(ctx, r.Database, afterFailure)
	if found == nil {
		return false
	}
	if found.mayBeAtPoint(r.Database) {
		w.ambiguity.Store(stampAlert(w.name, found))
		w.client.SetBlocked(true)
		return false
	}

	err := w.use(ctx, found, false)
	if err == nil {
		err = w.clearAbandonedStamp(ctx, found)
	}
	if err != nil && ctx.Err() == nil {
		w.Log.Debug("cannot check or admit the database now, trying again later", "participant", w.name, "error", err)
	}
	return err == nil && w.client.Pending() == nil
}
