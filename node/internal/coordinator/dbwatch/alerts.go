package dbwatch

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Alerts returns the alerts about lost commits, and about servers that an operator must choose.
func (ws *Watchers) Alerts() (alerts []*pb.Alert) {
	for _, p := range replicated.Read(ws.State, (*fsm.Machine).Participants) {
		if a := replicated.Read(ws.State, func(m *fsm.Machine) *pb.Alert { return lossAlert(m, p.Name) }); a != nil {
			alerts = append(alerts, a)
		}
		if participants.Callable(p) {
			if a := ws.watcherOf(p.Name).ambiguity.Load(); a != nil {
				alerts = append(alerts, proto.CloneOf(a))
			}
		}
	}
	return alerts
}

// lossAlert returns the alert of a participant whose database has lost commits or may have, or nil.
func lossAlert(m *fsm.Machine, participant string) *pb.Alert {
	info := replicated.DatabaseInfo(m, participant)
	if info.GetLostCommits() == 0 && !info.GetCannotTell() {
		return nil
	}

	summary := fmt.Sprintf("the database of participant %s has lost %d committed transactions", participant, info.GetLostCommits())
	if info.GetCannotTell() {
		summary = fmt.Sprintf("the cluster cannot tell whether the database of participant %s has lost commits", participant)
		if since := info.GetCannotTellSince(); since != nil {
			summary += " after " + since.AsTime().Format(time.RFC3339)
		}
		if info.GetLostCommits() > 0 {
			summary += fmt.Sprintf("; it has lost at least %d", info.GetLostCommits())
		}
	}

	const list = "concordat participants lost-commits"
	action := fmt.Sprintf("repair the data of the transactions that '%s' lists, then run '%s'",
		shell.Command(list, participant), shell.Command(list, participant, "--acknowledge"))
	if m.AwaitsAcceptance(participant) {
		summary += ", and takes no new branches"
		action = fmt.Sprintf("see '%s'; then bring back a server that has all commits, or continue without them: '%s'",
			shell.Command(list, participant), shell.Command("concordat participants accept", participant, "--instance", shell.Quote(info.GetInstance()), "--accept-loss"))
	}

	a := alert.New(alert.LostCommits, participant, summary, action)
	a.Count = uint64(info.GetLostCommits())
	oldest, _ := m.Losses(participant, fsm.Position{}, alerting.MaxTransactions)
	for _, t := range oldest {
		a.Transactions = append(a.Transactions, t.ID)
	}
	return a
}

// ambiguityAlert returns the alert of a participant whose server an operator must choose. inUse may be nil.
func ambiguityAlert(participant, problem string, s survey, inUse *sighting) *pb.Alert {
	consequence := "it takes no new branches"
	if inUse != nil {
		consequence = fmt.Sprintf("it stays with %q", inUse.GetName())
	}
	return alert.New(alert.AmbiguousPrimary, participant,
		fmt.Sprintf("participant %s: %s (%s); %s", participant, problem, s, consequence),
		"stop the server that must not be used, or correct the addresses of the agents; or choose a server with '"+shell.Command("concordat participants accept", participant, "--instance INSTANCE")+"'")
}

// copyAlert replaces ambiguityAlert if the agents have disagreed, and no witness reaches a server now. The usual advice
// would be harmful, because the only instance to choose from may be a copy of a primary that works.
func copyAlert(participant string, d *fsm.Disagreement, s survey) *pb.Alert {
	return alert.New(alert.AmbiguousPrimary, participant,
		fmt.Sprintf("participant %s: its agents previously reached different servers, and the only one that they reach now may be a copy (%s); it takes no new branches", participant, s),
		fmt.Sprintf("bring back the server that was in use and an agent that reaches it (these did: %s), or correct the addresses of the other agents; "+
			"only if the listed server has replaced it as the primary, run '%s'",
			fsm.Truncate(strings.Join(d.Witnesses, ", "), maxListBytes), shell.Command("concordat participants accept", participant, "--instance INSTANCE")))
}

// outsidersAlert replaces the other alerts about a minority if former members are running. If they have been recovered too,
// accepting a server would let several clusters use the database.
func outsidersAlert(participant string, s survey) *pb.Alert {
	return alert.New(alert.AmbiguousPrimary, participant,
		fmt.Sprintf("participant %s: its agents in %s do not serve this cluster, because those nodes are running but are no longer its members; it takes no new branches",
			participant, fsm.Truncate(strings.Join(slices.Sorted(slices.Values(s.outsiders)), ", "), maxListBytes)),
		"if they were recovered separately, "+explain.KeepOneRecovery+"; otherwise stop them")
}

// stampAlert returns the alert of a participant whose server may be at a restore point.
func stampAlert(participant string, found *sighting) *pb.Alert {
	return alert.New(alert.AmbiguousPrimary, participant,
		fmt.Sprintf("participant %s: its server %q has the stamp %.32q of a restore point; it takes no new branches", participant, found.GetName(), found.GetStamp()),
		"if you have recovered the databases to that point, stop all nodes and agents, and run 'concordat restore-point restore'; if this server has only restarted or "+
			"failed over while the point was created, run '"+shell.Command("concordat participants accept", participant, "--instance", shell.Quote(found.GetName()))+"'")
}
