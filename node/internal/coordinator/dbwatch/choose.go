package dbwatch

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// This file chooses the server that the cluster must use (F3). It works with sightings, each an instance and the agents
// that reach it. check.go then looks for lost commits there.

const (
	// While the database is busy, the agent in use makes a new connection after reconnectEvery. After a failure it
	// reconnects sooner, but at most once per reconnectPause.
	reconnectEvery = 5 * time.Second
	reconnectPause = time.Second

	// backoffFactor is the length of the backoff after a new connection, as a multiple of the time that it took to connect.
	backoffFactor = 10

	// A survey costs each agent a new connection. Surveys normally run every surveyEvery, and every surveyAgainEvery
	// while the agents disagree.
	surveyEvery      = 30 * time.Second
	surveyAgainEvery = 3 * time.Second

	// awaitAgentsFor is how long a leader waits for agents that are silent or reach no server, before it switches to
	// another instance without them.
	awaitAgentsFor = 10 * time.Second
)

// findInstance returns the instance that the cluster must use, or nil if there is none now.
func (w *watcher) findInstance(ctx context.Context, d *fsm.Database, afterFailure bool) *sighting {
	inUse := w.client.InUse()
	w.failurePending = w.failurePending || afterFailure

	// An open connection shows whether the server still works.
	var current *sighting
	if d.Admitted() && inUse != "" {
		start := w.State.Now()
		current = w.lookAt(ctx, inUse, d.Instance, false)
		if failedAtOnce := current == nil && w.State.Now()-start < lookTimeout/2; failedAtOnce {
			w.backoffUntil.Store(0) // that is a sign of a crash or a demotion, not of overload
		}
	}
	now := w.State.Now()
	surveyDue := !d.Admitted() || now >= w.nextSurvey || w.hasNewAgent.Load()
	inOrder := current != nil && !surveyDue

	// An overloaded server causes timeouts and failures, and new connections would keep it overloaded.
	if backingOff := now < time.Duration(w.backoffUntil.Load()); backingOff && !surveyDue {
		return current
	}

	// Only a new connection shows which server the address now points to. Connecting is far more expensive for the
	// server, so most rounds skip it.
	sinceReconnect := now - time.Duration(w.reconnectedAt.Load())
	reconnectDue := w.failurePending || w.client.Busy() && sinceReconnect >= reconnectEvery
	if inOrder && !reconnectDue {
		return current
	}

	w.failurePending = false
	defer func() { w.reconnectedAt.Store(int64(w.State.Now())) }()
	if inOrder && w.lookAt(ctx, inUse, d.Instance, true) != nil {
		return current
	}
	if chosen := w.choose(ctx, d, w.survey(ctx, "")); chosen != nil {
		return chosen
	}
	return current // its server may only refuse new connections
}

// backOff delays the next new connection in proportion to the time that the last one took. Many databases may share a server,
// and their watchers do not coordinate. But connection time grows with their combined load, so they all slow down together.
func (w *watcher) backOff(took time.Duration) {
	w.backoffUntil.Store(int64(w.State.Now() + min(backoffFactor*took, surveyEvery)))
}

// choose picks the server to use: it follows a failover, but never leaves a working primary for a copy (F3).
// It returns the current instance, its successor, or nil, and raises or ends the alert.
func (w *watcher) choose(ctx context.Context, d *fsm.Database, s survey) *sighting {
	// A former primary that has lost its synchronous standby still looks writable. So ask again, with a test write there.
	if currentLooksWritable := s.sightings[d.Instance] != nil; currentLooksWritable && s.hasSuccessor(d) {
		s = w.survey(ctx, d.Instance)
	}

	// Stay with the current instance, if an agent reaches it. Switch only to an instance that is the sole writable
	// server and passes all the checks below.
	chosen := s.sightings[d.Instance]
	others := s.except(d.Instance)
	severalWritable := len(s.sightings) > 1
	problem := ""
	inMinority := false
	mayBeCopy := false
	switch {
	case len(others) == 0:
	case severalWritable:
		problem = "its agents reach several writable servers"
	case others[0].isLogicalCopy(d):
		problem = "its agents reach a logical copy of its database, such as a restored dump or an upgraded server"
	case others[0].leftBehind(d):
		problem = "its agents reach only a former primary"
	case s.hasSuccessor(d):
		chosen = others[0]
	default:
		inMinority = true
	}

	// Only a minority reaches that server. The other agents usually follow within moments, so wait for them.
	if inMinority {
		if w.minoritySince == 0 {
			w.minoritySince = w.State.Now()
		}

		// A witness is an agent that used to reach the current instance. Its address is known to be correct, even if
		// the other agents cannot confirm it.
		hasWitness := w.reachedByWitness(d, others[0])
		haveDisagreed := d.Disagreement != nil
		switch waited := w.State.Now() - w.minoritySince; {
		case waited > awaitAgentsFor && hasWitness:
			chosen = others[0]
			inMinority = false
		case haveDisagreed && !hasWitness:
			mayBeCopy = true
		case waited > w.AlertAfter:
			problem = "too few of its agents reach a writable server"
		}
	}
	if !inMinority {
		w.minoritySince = 0
	}

	// Ask again soon while an agent reaches another server.
	w.nextSurvey = w.State.Now() + surveyEvery
	if len(others) > 0 {
		w.nextSurvey = w.State.Now() + surveyAgainEvery
	}

	// Tell the operator what keeps the cluster from choosing.
	switch {
	case problem == "" && !mayBeCopy:
		w.ambiguity.Store(nil)
	case inMinority && len(s.outsiders) > 0:
		w.ambiguity.Store(outsidersAlert(w.name, s))
	case mayBeCopy:
		w.ambiguity.Store(copyAlert(w.name, d.Disagreement, s))
	default:
		w.ambiguity.Store(ambiguityAlert(w.name, problem, s, chosen))
	}

	if chosen != nil {
		w.avoidOtherAgents(chosen, s)
	}
	return chosen
}

// hasSuccessor reports whether the agents reach exactly one instance besides the current one, most of them reach it, and
// it is not a former primary.
func (s survey) hasSuccessor(d *fsm.Database) bool {
	others := s.except(d.Instance)
	return len(others) == 1 && s.hasMajority(others[0]) && !others[0].leftBehind(d)
}

// isLogicalCopy reports whether the instance is neither the current one's server nor a physical copy of it.
func (s *sighting) isLogicalCopy(d *fsm.Database) bool {
	return d.Instance != "" && dataOf(s.GetName()) != dataOf(d.Instance)
}

// dataOf returns the part of an instance's name that physical copies share.
func dataOf(instance string) string {
	data, _, _ := strings.Cut(instance, "/")
	return data
}

// avoidOtherAgents keeps the leader from calling the agents that reach only servers other than the chosen one.
func (w *watcher) avoidOtherAgents(chosen *sighting, s survey) {
	w.client.MarkOtherServers(func(address string) bool {
		reaches := func(seen *sighting) bool { return slices.Contains(seen.agents, address) }
		return !reaches(chosen) && slices.ContainsFunc(s.except(chosen.GetName()), reaches)
	})
}
