package server_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// waiting is a database whose sessions a test sets. Their waits began with the test.
type waiting struct {
	*watched
	start time.Time

	mu       sync.Mutex
	sessions func() []sqldb.Session
	victims  []string
	looks    int
	ended    map[string]time.Duration // when each session was first ended
	reported []*pb.LockWait
}

func runWaiting(t *testing.T, name string, sessions func() []sqldb.Session, test func(w *waiting)) {
	subtest(t, name, func(f *fixture) {
		w := &waiting{watched: &watched{applications: newApplications(f)}, start: time.Now(), sessions: sessions, ended: map[string]time.Duration{}}
		w.running.Store(true)
		f.cfg.ResourceManager = w
		f.leader.victims = func(req *pb.ReportWaitsRequest) []string {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.reported = req.GetWaits()
			return w.victims
		}
		f.open()
		w.settle()
		test(w)
	})
}

func (w *waiting) ReadWaits(context.Context) ([]sqldb.Session, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.looks++
	sessions := slices.Clone(w.sessions())
	for i, s := range sessions {
		if s.Wait != nil {
			wait := *s.Wait
			wait.Duration = time.Since(w.start)
			sessions[i].Wait = &wait
		}
	}
	return sessions, nil
}

func (w *waiting) EndWaits(_ context.Context, sessions []sqldb.Session) (ended []string, _ error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range sessions {
		if w.ended[s.ID] == 0 {
			w.ended[s.ID] = time.Since(w.start)
		}
	}
	return nil, nil
}

func (w *waiting) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

const lockWait = 3 * time.Second

var (
	long    = sqldb.WaitTag{LockWait: lockWait}
	limited = sqldb.WaitTag{LockWait: lockWait, MayRetry: true}
)

func waiter(tag sqldb.WaitTag, wait sqldb.Wait) sqldb.Session {
	return sqldb.Session{ID: "waiter", Kind: pb.Session_OPEN, RunKey: 1, Tag: tag, IsOwn: true, Wait: &wait}
}

func heldBy(ids ...string) sqldb.Wait { return sqldb.Wait{Holders: ids} }

func session(id string, kind pb.Session_Kind, runKey uint64, waits ...sqldb.Wait) sqldb.Session {
	s := sqldb.Session{ID: id, Kind: kind, RunKey: runKey}
	if len(waits) > 0 {
		s.Wait = &waits[0]
	}
	return s
}

func fixed(sessions ...sqldb.Session) func() []sqldb.Session {
	return func() []sqldb.Session { return sessions }
}

func TestBackstopNeedsNoLeader(t *testing.T) {
	job, branch, blind := session("job", pb.Session_ORDINARY, 0), session("branch", pb.Session_OPEN, 2), sqldb.Wait{IsBlind: true}
	foreign := waiter(limited, heldBy("branch"))
	foreign.IsOwn = false
	var passing uint64 = 20

	for name, c := range map[string]struct {
		sessions func() []sqldb.Session
		isEnded  bool
	}{
		"for an ordinary transaction":       {fixed(waiter(long, heldBy("job")), job, branch), false},
		"the same in a retryable run":       {fixed(waiter(limited, heldBy("job")), job), true},
		"for a branch":                      {fixed(waiter(long, heldBy("branch")), branch), true},
		"for a branch of an unknown run":    {fixed(waiter(long, heldBy("x")), session("x", pb.Session_PREPARED, 0)), true},
		"through an ordinary transaction":   {fixed(waiter(long, heldBy("job")), session("job", pb.Session_ORDINARY, 0, heldBy("branch")), branch), true},
		"behind a branch in a queue":        {fixed(waiter(long, sqldb.Wait{Ahead: []string{"b"}}), session("b", pb.Session_OPEN, 2, heldBy("job")), job), false},
		"in a cycle of the database":        {fixed(waiter(long, heldBy("job")), session("job", pb.Session_ORDINARY, 0, heldBy("waiter"))), false},
		"with session locks":                {fixed(waiter(sqldb.WaitTag{}, heldBy("branch")), branch), false},
		"of another participant":            {fixed(foreign, branch), false},
		"blind, beside an idle branch":      {fixed(waiter(long, blind), branch), true},
		"blind, beside only waiting ones":   {fixed(waiter(long, blind), session("b", pb.Session_OPEN, 2, blind)), false},
		"for a session whose wait is blind": {fixed(waiter(long, heldBy("job")), session("job", pb.Session_ORDINARY, 0, blind), branch), true},
		"in a queue that moves": {func() []sqldb.Session {
			passing++
			return []sqldb.Session{waiter(long, heldBy("b")), session("b", pb.Session_OPEN, passing/20)}
		}, false},
		"blind, while branches come and go": {func() []sqldb.Session {
			passing++
			return []sqldb.Session{waiter(long, blind), session("b", pb.Session_OPEN, passing)}
		}, false},
	} {
		runWaiting(t, name, c.sessions, func(w *waiting) {
			w.leader.down.Store(true)
			advance(3 * lockWait)
			w.locked(func() {
				at, isEnded := w.ended["waiter"]
				if isEnded != c.isEnded || len(w.ended) > 1 || isEnded && (at < lockWait || at > lockWait+300*time.Millisecond) {
					w.Errorf("ended: %v", w.ended)
				}
			})
		})
	}
}

func TestAgentEndsOnlyVictimsThatItMay(t *testing.T) {
	protected := session("protected", pb.Session_OPEN, 3, heldBy("holder"))
	protected.IsOwn = true
	sessions := fixed(waiter(long, heldBy("job")), protected, session("foreign", pb.Session_OPEN, 4, heldBy("holder")),
		session("job", pb.Session_ORDINARY, 0, heldBy("holder")), session("holder", pb.Session_PREPARED, 2))

	runWaiting(t, "", sessions, func(w *waiting) {
		advance(time.Second)
		w.locked(func() {
			isRight := func(wait *pb.LockWait) bool {
				return len(wait.GetHolders()) == 1 && wait.GetHolders()[0].GetRunKey() == 2 && wait.GetProtected() == (wait.GetSession() == "protected")
			}
			if len(w.ended) > 0 || len(w.reported) != 2 || !isRight(w.reported[0]) || !isRight(w.reported[1]) {
				w.Fatalf("ended %v, and reported %v", w.ended, w.reported)
			}
			w.victims = []string{"waiter", "protected", "foreign", "job", "holder"}
		})

		advance(200 * time.Millisecond)
		w.locked(func() {
			if len(w.ended) != 1 || w.ended["waiter"] == 0 {
				w.Errorf("ended: %v", w.ended)
			}
			w.sessions = fixed()
		})

		advance(200 * time.Millisecond)
		w.locked(func() {
			if len(w.reported) > 0 {
				w.Errorf("the leader still has %v", w.reported)
			}
		})
	})
}

func TestIdleDatabaseIsNotAskedForWaits(t *testing.T) {
	runWaiting(t, "", fixed(), func(w *waiting) {
		w.running.Store(false)
		advance(time.Minute)
		w.locked(func() { w.looks = 0 })
		advance(time.Hour)
		w.locked(func() {
			if w.looks > 0 {
				w.Errorf("%d looks", w.looks)
			}
		})
	})
}
