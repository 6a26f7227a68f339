package explain

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Running is the State of an interactive transaction that has open branches.
const Running = "RUNNING"

// sessionsTimeout is longer than the leader waits for an agent.
const sessionsTimeout = 1500 * time.Millisecond

// Session is a transaction in a database: a branch, or another transaction that waits for a lock or blocks one that waits.
// The field comments appear in docs/reference/json.md.
type Session struct {
	Participant string  `json:"participant"`
	Session     string  `json:"session"`           // The server's id of the session, or another name if the transaction has none.
	State       string  `json:"state"`             // OPEN for a branch that is not prepared yet, PREPARED, or ORDINARY for any other transaction.
	ID          string  `json:"id,omitempty"`      // The id of a branch's transaction, if the application chose it or has requested the commit.
	RunKey      string  `json:"run_key,omitempty"` // 12 hexadecimal digits that are the same for all branches of a run.
	Caller      string  `json:"caller,omitempty"`  // The identity that chose the id.
	Seconds     float64 `json:"seconds"`           // How long the transaction has run, at least.

	WaitSeconds    *float64  `json:"wait_seconds,omitempty"`    // How long it has waited for a lock, at least; absent if it does not wait.
	WaitsFor       []Blocker `json:"waits_for,omitempty"`       // The sessions for which it waits, if the server names them.
	HiddenBlockers uint32    `json:"hidden_blockers,omitempty"` // The number of further ones, which the caller may not see.
}

// Blocker is a session of the same participant for which another one waits.
type Blocker struct {
	Session string `json:"session"`
	ID      string `json:"id,omitempty"` // As in Session.
	RunKey  string `json:"run_key,omitempty"`
}

// Unlisted is a database whose sessions are missing from a list.
type Unlisted struct {
	Participant string `json:"participant"`
	Problem     string `json:"problem,omitempty"` // Why its agent did not list them. A client does not see this.
}

// Sessions is what is running in the databases.
type Sessions struct {
	Sessions []Session  `json:"sessions"` // Those that block others come first, then those that wait, and then the rest, each oldest first.
	More     bool       `json:"more"`     // The limit has left some out.
	Unlisted []Unlisted `json:"unlisted"`
}

// Transaction returns the id of the session's transaction, or else its run key, or "" if it is no branch.
func (s Session) Transaction() string { return cmp.Or(s.ID, IfSet("run %s", s.RunKey)) }

// WaitsForText lists the blockers, or returns "" if the session does not wait.
func (s Session) WaitsForText() string {
	var names []string
	for _, b := range s.WaitsFor {
		names = append(names, cmp.Or(b.ID, IfSet("run %s", b.RunKey), "session "+b.Session))
	}
	if s.HiddenBlockers > 0 || s.WaitSeconds != nil && len(names) == 0 {
		names = append(names, "another session")
	}
	return strings.Join(names, ", ")
}

// ListSessions asks the leader what is running. It gives up soon, because the views that show this must work without a leader.
func ListSessions(ctx context.Context, c *client.Client, req *pb.SessionsRequest) (Sessions, error) {
	ctx, cancel := context.WithTimeout(ctx, sessionsTimeout)
	defer cancel()
	resp, err := c.Sessions(ctx, req)

	type sessionID struct{ participant, id string }
	byID := map[sessionID]*pb.ListedSession{}
	for _, listed := range resp.GetSessions() {
		byID[sessionID{listed.GetParticipant(), listed.GetSession().GetId()}] = listed
	}

	out := Sessions{Sessions: []Session{}, More: resp.GetMore(), Unlisted: []Unlisted{}}
	for _, listed := range resp.GetSessions() {
		source := listed.GetSession()
		s := Session{
			Participant: listed.GetParticipant(), Session: source.GetId(), State: EnumName(source.GetKind().String(), "KIND_"),
			ID: listed.GetId(), RunKey: runKeyText(source.GetRunKey()), Caller: listed.GetCaller(),
			Seconds: float64(source.GetAgeMs()) / 1000, HiddenBlockers: listed.GetHiddenBlockers(),
		}
		if source.WaitMs != nil {
			s.WaitSeconds = new(float64(source.GetWaitMs()) / 1000)
		}
		for _, id := range source.GetBlockers() {
			blocker := byID[sessionID{s.Participant, id}]
			s.WaitsFor = append(s.WaitsFor, Blocker{id, blocker.GetId(), runKeyText(blocker.GetSession().GetRunKey())})
		}
		out.Sessions = append(out.Sessions, s)
	}
	for _, silent := range resp.GetSilent() {
		out.Unlisted = append(out.Unlisted, Unlisted{silent.GetParticipant(), silent.GetProblem()})
	}
	return out, err
}

func runKeyText(key uint64) string { return IfSet("%012x", key) }

// describeRunning replaces the explanation of an id that has no record, if it has an open branch. It reports whether it has one.
func (e *Explanation) describeRunning(list Sessions) bool {
	isOpen := func(s Session) bool { return s.ID == e.ID && s.State == pb.Session_OPEN.String() }
	if !slices.ContainsFunc(list.Sessions, isOpen) {
		for _, u := range list.Unlisted {
			e.Summary += fmt.Sprintf(" It may be running at %s, whose agent did not answer.", u.Participant)
		}
		return false
	}

	var places, waits []string
	seconds, blocked := 0.0, 0
	for _, s := range list.Sessions {
		switch {
		case s.ID == e.ID:
			places, seconds, e.Caller = append(places, s.Participant), max(seconds, s.Seconds), s.Caller
			if s.WaitSeconds != nil {
				waits = append(waits, fmt.Sprintf(" It has waited %s for a lock of %s at %s.", SecondsText(*s.WaitSeconds), s.WaitsForText(), s.Participant))
			}
		case slices.ContainsFunc(s.WaitsFor, func(b Blocker) bool { return b.ID == e.ID }):
			blocked++
		default:
			continue
		}
		e.Sessions = append(e.Sessions, s)
	}

	slices.Sort(places)
	e.State = Running
	e.Summary = fmt.Sprintf("the transaction is still running. It has run for %s, with branches at %s, and has not requested the commit.",
		SecondsText(seconds), strings.Join(slices.Compact(places), ", ")) + strings.Join(waits, "")
	switch {
	case blocked == 1:
		e.Summary += " Another session waits for its locks."
	case blocked > 1:
		e.Summary += fmt.Sprintf(" %d other sessions wait for its locks.", blocked)
	}

	e.Timeline, e.Advice = []Moment{}, nil
	e.advise("", "No action is needed. The run keeps its locks until it ends, and the agents end it at its timeout, which is at most 60 s.")
	if len(waits) == 0 {
		e.advise("", "It is not waiting for a lock. If it is slow, look for a slow statement, or for a call to a service that does not answer.")
	}
	return true
}
