package sessions

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Deps is what a Lister needs.
type Deps struct {
	State   *replicated.State
	Clients *participants.Clients
	Names   *deadlocks.Names
}

// Lister lists the sessions of all databases. It is safe for concurrent use.
type Lister struct {
	Deps
	mu     sync.Mutex          // guards latest
	latest map[string]*listing // by participant
}

// New returns the Lister of one leadership.
func New(d Deps) *Lister { return &Lister{Deps: d, latest: map[string]*listing{}} }

// Collect returns the sessions of the databases that the caller may see. They are shared with other requests, and must
// pass through Show.
func (s *Lister) Collect(ctx context.Context, caller *access.Caller, req *pb.SessionsRequest) (*pb.SessionsResponse, error) {
	out := &pb.SessionsResponse{}
	asked := slices.DeleteFunc(s.State.Registered(), func(p *fsm.Participant) bool {
		isWanted := req.GetParticipant() == "" || req.GetParticipant() == p.Name
		return !isWanted || !participants.IsSQL(p) || !caller.SeesParticipant(p.Name)
	})
	listings := make([]*listing, len(asked))
	for i, p := range asked {
		listings[i] = s.fetch(p)
	}

	for i, l := range listings {
		select {
		case <-l.done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		if l.err != nil {
			silent := &pb.SessionsResponse_Silent{Participant: asked[i].Name}
			if !caller.IsClient() { // it may have addresses
				silent.Problem = fsm.Truncate(rpc.FromError(l.err).Message, fsm.MaxReasonBytes)
			}
			out.Silent = append(out.Silent, silent)
		}
		for _, session := range l.resp.GetSessions() {
			out.Sessions = append(out.Sessions, &pb.ListedSession{Participant: asked[i].Name, Session: session})
		}
		out.More = out.GetMore() || l.resp.GetMore() && caller.SeesAllTransactions()
	}
	return out, nil
}

// Show names the runs in a result of Collect, removes what the caller may not see, and keeps the first limit sessions.
func (s *Lister) Show(caller *access.Caller, list *pb.SessionsResponse, limit int) {
	names := s.namesOf(list.GetSessions())
	for _, listed := range list.GetSessions() {
		name := names[listed.GetSession().GetRunKey()]
		listed.Id, listed.Caller = name.ID, name.Caller
	}
	list.Sessions = slices.DeleteFunc(list.GetSessions(), func(listed *pb.ListedSession) bool { return !sees(caller, listed) })

	type sessionID struct{ participant, id string }
	visible, blockers := map[sessionID]bool{}, map[sessionID]bool{}
	for _, listed := range list.GetSessions() {
		visible[sessionID{listed.GetParticipant(), listed.GetSession().GetId()}] = true
	}
	for _, listed := range list.GetSessions() {
		session := proto.CloneOf(listed.GetSession())
		all := len(session.GetBlockers())
		session.Blockers = slices.DeleteFunc(session.GetBlockers(), func(id string) bool {
			return !caller.MayOperate() && !visible[sessionID{listed.GetParticipant(), id}]
		})
		listed.Session, listed.HiddenBlockers = session, uint32(all-len(session.GetBlockers()))
		for _, id := range session.GetBlockers() {
			blockers[sessionID{listed.GetParticipant(), id}] = true
		}
	}

	slices.SortStableFunc(list.GetSessions(), func(a, b *pb.ListedSession) int {
		blocks := func(l *pb.ListedSession) bool { return blockers[sessionID{l.GetParticipant(), l.GetSession().GetId()}] }
		return rpc.CompareSessions(a.GetSession(), b.GetSession(), blocks(a), blocks(b))
	})
	if len(list.GetSessions()) > limit {
		list.Sessions, list.More = list.GetSessions()[:limit], true
	}
}

// sees reports whether the caller may see a session. Only operators see those that are not branches.
func sees(caller *access.Caller, listed *pb.ListedSession) bool {
	session := listed.GetSession()
	isBranch := session.GetKind() == pb.Session_OPEN || session.GetKind() == pb.Session_PREPARED && session.GetRunKey() != 0
	return caller.MayOperate() || isBranch && (caller.SeesAllTransactions() || caller.SeesID(listed.GetId()))
}

// namesOf returns the transactions of the runs that were checked, or whose prepared branches were submitted.
func (s *Lister) namesOf(list []*pb.ListedSession) map[uint64]deadlocks.Name {
	keys := map[uint64]bool{}
	for _, listed := range list {
		keys[listed.GetSession().GetRunKey()] = true
	}
	if delete(keys, 0); len(keys) == 0 {
		return nil
	}

	names := s.Names.Checked(keys)
	if len(names) < len(keys) {
		for _, r := range replicated.Read(s.State, (*fsm.Machine).LatestRuns) {
			if key := receipt.RunKey(r.ID + ":" + r.Run); keys[key] && names[key].ID == "" {
				names[key] = deadlocks.Name{ID: r.ID}
			}
		}
	}
	return names
}
