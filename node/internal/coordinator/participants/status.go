package participants

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Info returns a participant's record with its health, as an operator sees it.
func (cs *Clients) Info(r *fsm.Participant) *pb.ParticipantInfo {
	info := &pb.ParticipantInfo{
		Name: r.Name, Endpoints: r.Endpoints, Kind: r.Kind, Incarnation: r.Incarnation,
		State: r.State.String(), PendingIncarnation: r.PendingIncarnation,
	}
	if r.Open() && r.Quarantine != nil {
		info.State = "quarantined"
	}
	cs.State.Replica.View(func(m *fsm.Machine) {
		info.Unfinished = uint32(m.UnsettledBranches(r.Name))
		info.Database = replicated.DatabaseInfo(m, r.Name)
	})
	if r.State == fsm.ParticipantRemoved {
		return info
	}
	p := cs.Get(r.Name)
	info.Reachable = p.Down() == nil
	info.Undelivered = uint32(p.Undelivered().Used())
	for _, e := range p.EndpointsInUseFirst() {
		state := &pb.EndpointState{Address: e.Address, Problem: e.describeProblem()}
		if !e.healthy() {
			state.ProblemSeconds = time.Since(e.since).Seconds()
		}
		info.EndpointStates = append(info.EndpointStates, state)
	}
	return info
}

// Alerts returns the alerts that follow from the probes.
func (cs *Clients) Alerts() (alerts []*pb.Alert) {
	for _, r := range cs.State.Registered() {
		if Callable(r) {
			alerts = append(alerts, cs.Get(r.Name).alerts()...)
		}
	}
	return alerts
}

// alerts returns the alerts that follow from the participant's probes. Their source is the cluster, so any text from
// the participant appears only in quotes.
func (p *Client) alerts() (alerts []*pb.Alert) {
	if reported := p.lostBranches.Load(); reported != nil {
		a := alert.New(alert.LostDecision, p.Name, "participant "+p.Name+" reports prepared branches whose decision is not in the log",
			"list them with '"+shell.Command("concordat participants prepared", p.Name, "--needs-operator")+"'; for each, "+alert.DecideByHand("ID"))
		a.Count = reported.GetCount()
		a.Transactions = reported.GetTransactions()
		alerts = append(alerts, a)
	}
	if cause := p.databaseDown(); cause != "" {
		alerts = append(alerts, alert.NewDatabaseDown(p.Name, cause))
	}
	for _, e := range p.Endpoints() {
		if superseded, ok := errors.AsType[SupersededError](e.Problem); ok {
			return append(alerts, alert.New(alert.HistoryLost, p.Name, "participant "+p.Name+" "+superseded.Error(), superseded.Advice()))
		}
		if IsWrongEndpoint(e.Problem) && time.Since(e.since) > p.owner.AlertAfter {
			summary := fmt.Sprintf("endpoint %s of participant %s is skipped: %.200q", e.Address, p.Name, rpc.FromError(e.Problem).Message)
			action := "if the participant has moved, replace its endpoints with '" + shell.Command("concordat participants add", p.Name, "--endpoint HOST:PORT") + "'"
			if rpc.ReasonOf(e.Problem) == rpc.ReasonWrongIncarnation {
				action += "; if its data were restored, check that they are complete, then run '" + shell.Command("concordat participants accept", p.Name, "--accept-loss") + "'"
			}
			return append(alerts, alert.New(alert.StaleEndpoint, p.Name, summary, action))
		}
	}
	return alerts
}

// databaseDown returns why no agent has been able to connect to the participant's database for AlertAfter, or "".
func (p *Client) databaseDown() string {
	if !p.isDatabase() {
		return ""
	}

	var ofDatabase, ofAgent string
	for _, e := range p.Endpoints() {
		switch {
		case e.Usable() && !e.noDatabase && !e.cannotConnect, time.Since(e.since) <= p.owner.AlertAfter:
			return ""
		case !IsWrongEndpoint(e.Problem): // that has an alert of its own, with another remedy
			ofDatabase = cmp.Or(ofDatabase, e.databaseCause())
			ofAgent = cmp.Or(ofAgent, "the agent at "+e.Address+" "+e.describeProblem())
		}
	}
	return cmp.Or(ofDatabase, ofAgent)
}
