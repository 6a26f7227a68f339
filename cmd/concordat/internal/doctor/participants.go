package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxDiagnoses is how many databases are checked at a time. They may all be on one server.
const maxDiagnoses = 8

// examineParticipants checks all registered participants concurrently.
func examineParticipants(ctx context.Context, c *client.Client) []Finding {
	participants, err := c.ListParticipants(ctx)
	if isLate(err) {
		return []Finding{notChecked("cluster", "registry")}
	}
	if err != nil {
		return []Finding{{"cluster", Broken, "registry", err.Error(), "reading the registry requires a leader; restore one first"}}
	}
	participants = slices.DeleteFunc(participants, func(p *pb.ParticipantInfo) bool { return p.GetState() == registry.StateRemoved })
	each := make([][]Finding, len(participants))
	uses := make([]connectionUse, len(participants))
	turns := make(chan struct{}, maxDiagnoses)
	explain.Concurrently(participants, func(i int, p *pb.ParticipantInfo) { each[i] = examineParticipant(ctx, c, p, &uses[i], turns) })
	return append(slices.Concat(each...), examineConnections(uses)...)
}

// addAlerts adds the result of ListAlerts to the findings about the participants, unless those have an alert already.
func addAlerts(list []Finding, alerts *pb.ListAlertsResponse, err error) []Finding {
	if isLate(err) {
		return append(list, notChecked("cluster", "alerts"))
	}
	if err != nil {
		return append(list, Finding{"cluster", Broken, "alerts", err.Error(), "concordat cluster status"})
	}
	for _, alert := range alerts.GetAlerts() {
		if alert.GetName() == "impaired" { // examineNodes reports it
			continue
		}

		f := alertFinding(alert)
		listed := slices.ContainsFunc(list, func(other Finding) bool {
			return other.About == f.About && other.Subject == f.Subject && other.Level == f.Level
		})
		if !listed || !strings.HasPrefix(f.About, "participant/") {
			list = append(list, f)
		}
	}
	return list
}

func alertFinding(a *pb.Alert) Finding {
	return Finding{a.GetSource(), levelOf(a.GetSeverity()), a.GetName(), a.GetSummary(), a.GetAction()}
}

// examineParticipant checks one participant. If it gets as far as the database, it also fills in use.
// It holds a place in turns while it checks that database.
func examineParticipant(ctx context.Context, c *client.Client, p *pb.ParticipantInfo, use *connectionUse, turns chan struct{}) (list []Finding) {
	about := "participant/" + p.GetName()
	if p.GetState() == registry.StateQuarantined {
		return []Finding{{about, Broken, "quarantine", "claimed twice that the cluster has lost history, and is not used", "see 'concordat participants acknowledge --help'"}}
	}
	if p.GetPendingIncarnation() != "" {
		list = append(list, Finding{about, Broken, "incarnation", "restarted with different data (" + p.GetPendingIncarnation() + ") and is excluded from transactions",
			"check that its data is complete, then run: " + shell.Command("concordat participants accept", p.GetName(), "--accept-loss")})
	}
	list = append(list, examineLosses(p)...)
	if p.GetUndelivered() > 0 {
		list = append(list, Finding{about, Advice, "undelivered", fmt.Sprintf("has not acknowledged %d decisions", p.GetUndelivered()), "concordat tx list --participant " + p.GetName() + " --unfinished"})
	}

	describing, cancel := withQueryLimit(ctx)
	defer cancel()
	d, err := c.DescribeParticipant(describing, p.GetName())
	if isLate(err) && p.GetReachable() { // it answers the leader
		list = append(list, notChecked(about, "alerts and branches in doubt"))
		err = nil
	}
	for _, alert := range d.GetAlerts() {
		if name := alert.GetName(); name == "nodes" || name == "blocked" { // the other checks would fail for this reason
			return append(list, alertFinding(alert))
		}
	}
	awaitsAdmission := registry.NotAdmitted(p) && registry.HasHealthyEndpoint(p)
	if awaitsAdmission && examineLosses(p) == nil {
		list = append(list, Finding{about, Broken, "admission", "the cluster has not admitted a server of its database yet", "that usually takes a second; if it persists, run: concordat alerts list"})
	}
	if err == nil && !p.GetReachable() && !awaitsAdmission {
		err = errors.New("does not answer at " + registry.EndpointsText(p))
	}
	if endpoints := registry.EndpointsText(p); !p.GetReachable() && strings.Contains(endpoints, "TLS handshake") {
		return append(list, Finding{about, Broken, "credentials", endpoints, "install current credentials in the process that the message names"})
	}
	if err != nil && slices.ContainsFunc(p.GetEndpoints(), inNode) {
		return append(list, Finding{about, Broken, "reachable", "no node serves it: " + registry.EndpointsText(p),
			"see the findings about the nodes; if you removed it from their --databases-file, run: " + shell.Command("concordat participants remove", p.GetName())})
	}
	if err != nil {
		return append(list, Finding{about, Broken, "reachable", err.Error(), "start it, or register its new address: " + shell.Command("concordat participants add", p.GetName(), "--endpoint HOST:PORT")})
	}
	for _, e := range p.GetEndpointStates() {
		list = append(list, examineEndpoint(p.GetName(), e))
	}
	if age := time.Duration(d.GetOldestPreparedSeconds() * float64(time.Second)); age > time.Minute {
		list = append(list, Finding{about, Advice, "in doubt", fmt.Sprintf("%d branches are prepared, the oldest for %s", d.GetPrepared(), explain.DurationText(age)), "concordat tx list --participant " + p.GetName() + " --unfinished --order oldest"})
	}

	turns <- struct{}{} // the others give up when ctx ends
	defer func() { <-turns }()
	return append(list, examineDatabase(ctx, c, p, d == nil || d.GetDatabase(), use)...)
}

// examineDatabase has a participant check its database, if it has one, and fills in use.
func examineDatabase(ctx context.Context, c *client.Client, p *pb.ParticipantInfo, mayHaveDatabase bool, use *connectionUse) (list []Finding) {
	about := "participant/" + p.GetName()
	diagnosing, cancel := withQueryLimit(ctx)
	defer cancel()
	diagnosis, err := c.Diagnose(diagnosing, p.GetName())
	*use = connectionUse{participant: p.GetName(), agents: len(p.GetEndpoints()), limits: diagnosis.GetConnectionLimits()}
	switch {
	case rpc.ReasonOf(err) == rpc.ReasonUnimplemented: // no database
	case rpc.ReasonOf(err) == rpc.ReasonUnreachable: // DescribeParticipant was relayed by a node
		if mayHaveDatabase {
			list = append(list, Finding{about, Advice, "database", "was not checked, because the participant cannot be reached from here: " + rpc.FromError(err).Message,
				"run 'concordat doctor' where " + strings.Join(p.GetEndpoints(), ", ") + " can be reached"})
		}
	case isLate(err):
		list = append(list, notChecked(about, "database"))
	case err != nil:
		list = append(list, Finding{about, Broken, "database", err.Error(), "check the database and the participant's log"})
	}
	for _, f := range diagnosis.GetFindings() {
		list = append(list, Finding{about, f.GetLevel().String(), f.GetSubject(), f.GetMessage(), f.GetMend()})
	}
	return list
}

// examineEndpoint reports on one endpoint of a participant that the leader reaches.
func examineEndpoint(name string, e *pb.EndpointState) Finding {
	about := "participant/" + name
	problem := e.GetAddress() + " " + registry.ProblemText(e)
	switch {
	case e.GetProblem() == "":
		return Finding{about, Fine, "reachable", "answers at " + e.GetAddress(), ""}
	case inNode(e.GetAddress()):
		return Finding{about, Advice, "endpoint", problem, "see the findings about that node, and check that the leader can reach it"}
	case e.GetProblem() == rpc.ProblemNoDatabase:
		return Finding{about, Advice, "endpoint", problem, "check the database, and read the log of that agent"}
	}
	return Finding{about, Advice, "endpoint", problem + "; another endpoint is reachable",
		"if this endpoint is no longer used: " + shell.Command("concordat participants remove", name, "--endpoint", shell.Quote(e.GetAddress()))}
}

// examineLosses reports what the cluster has found on the servers of a participant's database.
func examineLosses(p *pb.ParticipantInfo) (list []Finding) {
	about := "participant/" + p.GetName()
	d := p.GetDatabase()
	listing := shell.Command("concordat participants lost-commits", p.GetName())
	blocked := ""
	if registry.NotAdmitted(p) {
		blocked = ", and takes no new branches"
	}

	if n := d.GetLostCommits(); n > 0 {
		list = append(list, Finding{about, Broken, "lost commits", fmt.Sprintf("its database has lost %d committed transactions%s", n, blocked), listing})
	}
	if d.GetCannotTell() {
		list = append(list, Finding{about, Broken, "lost commits", registry.CannotTellText(d) + "; it takes no new branches", listing})
	}
	return list
}
