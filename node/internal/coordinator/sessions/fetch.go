package sessions

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// fetchTimeout limits the call to an agent, so that a silent one does not hold up a list.
	fetchTimeout = time.Second
	// reuseFor is how long an answer serves later requests. It limits what any number of viewers can cost a database.
	reuseFor = 500 * time.Millisecond
	// maxBlockers limits the blockers of one session in a response.
	maxBlockers = 16
)

// listing is an agent's answer. The other fields are set before done is closed, and never change after that.
type listing struct {
	done chan struct{}
	at   time.Time
	resp *pb.ListSessionsResponse
	err  error
}

func (l *listing) isStale() bool {
	select {
	case <-l.done:
		return time.Since(l.at) > reuseFor
	default:
		return false
	}
}

// fetch returns the listing of a participant that is in progress or recent, or else starts one.
func (s *Lister) fetch(p *fsm.Participant) *listing {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l := s.latest[p.Name]; l != nil && !l.isStale() {
		return l
	}

	l := &listing{done: make(chan struct{})}
	s.latest[p.Name] = l
	go func() {
		defer close(l.done)
		l.resp, l.err = s.ask(p)
		l.at = time.Now()
	}()
	return l
}

// ask calls an agent, and bounds the size of its answer.
func (s *Lister) ask(p *fsm.Participant) (*pb.ListSessionsResponse, error) {
	if !participants.Callable(p) {
		return nil, rpc.QuarantinedError(p.Name)
	}
	if p.Detached() {
		return nil, rpc.DetachedError(p.Name)
	}
	conn, err := s.Clients.Get(p.Name).Connection()
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(s.State.Ctx, fetchTimeout)
	defer cancel()
	resp, err := pb.NewParticipantClient(conn).ListSessions(ctx, &pb.ListSessionsRequest{})
	if err != nil {
		return nil, err
	}

	isTooLong := func(id string) bool { return len(id) > rpc.MaxSessionIDBytes }
	for _, session := range resp.GetSessions() {
		session.Blockers = session.GetBlockers()[:min(len(session.GetBlockers()), maxBlockers)]
		if len(resp.GetSessions()) > rpc.MaxSessions || isTooLong(session.GetId()) || slices.ContainsFunc(session.GetBlockers(), isTooLong) {
			return nil, errors.New("the agent sent too many sessions, or an id that is too long")
		}
	}
	return resp, nil
}
