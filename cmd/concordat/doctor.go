package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newAlertsCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "alerts",
		Short:   "List problems that need attention",
		Example: "  concordat alerts list",
	}, newAlertsListCommand(a))
}

func newAlertsListCommand(a *app) *cobra.Command {
	return a.query(&cobra.Command{
		Use:   "list",
		Short: "List the alerts of the cluster, its nodes and its participants",
		Long: `List the active alerts. The leader reports those of the cluster; each node and each
participant reports its own. Nodes and participants that do not respond within a
second are named in the output.`,
		Example: `  concordat alerts list
  concordat alerts list -o json`,
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.ListAlerts(ctx)
		out := &output{value: resp, lines: mapped(resp.GetAlerts(), jsonValue), text: alertsText(resp.GetAlerts())}
		t := out.text
		if a.format == formatLines { // stdout must contain only alerts
			t = new(text)
			out.note = t
		}
		t.lines("no answer from %s: their alerts are not listed", strings.Join(resp.GetSilent(), ", "))
		return out, err
	})
}

func alertsText(alerts []*pb.Alert) *text {
	if len(alerts) == 0 {
		return line("No alerts.")
	}
	t := table("SEVERITY", "ALERT", "SOURCE", "PARTICIPANT", "SINCE", "COUNT", "FAILED CALLS", "SUMMARY")
	for _, al := range alerts {
		t.row(strings.ToLower(al.GetSeverity().String()), al.GetName(), al.GetSource(), al.GetParticipant(),
			timeText(al.GetStartsAt()), al.GetCount(), al.GetRetries(), al.GetSummary())
	}
	for _, al := range alerts {
		t.line("\n%s, %s: %s", al.GetSource(), al.GetName(), al.GetAction())
		if ids := al.GetTransactions(); len(ids) > 0 {
			more := max(0, int(al.GetCount())-len(ids))
			t.line("  transactions, oldest first: %s%s", strings.Join(ids, ", "), explain.IfSet(" and %d more", more))
		}
	}
	return t
}

// finding is the result of one check. The field comments appear in docs/reference/cli.md.
type finding struct {
	About   string `json:"about"`   // cluster, or ROLE/NAME.
	Level   string `json:"level"`   // FINE, ADVICE or BROKEN.
	Subject string `json:"subject"` // What was checked.
	Message string `json:"message"` // What was found.
	Fix     string `json:"mend"`    // How to fix the problem; empty if FINE.
}

// The levels of a finding.
var (
	levelFine   = pb.Finding_FINE.String()
	levelAdvice = pb.Finding_ADVICE.String()
	levelBroken = pb.Finding_BROKEN.String()
)

func newDoctorCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check nodes, participants and their databases, and suggest fixes",
		Long: `Check every node, every participant and its database, and print each problem with a
suggested fix. The command changes nothing.

FINE means that a check passed (shown only with --all). ADVICE marks something that
works but may fail later or under load. BROKEN marks something that fails or is unsafe.

Exit status: 0 nothing is BROKEN; 1 something is BROKEN; 4 no node responds.`,
		Example: `  concordat doctor
  concordat doctor --all -o json`,
	}
	all := cmd.Flags().Bool("all", false, "also show the checks that passed")
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		s, err := newClusterStatus(c.StatusAll(ctx))
		if err != nil {
			return nil, err
		}
		return findingsOutput(slices.Concat(examineNodes(s), examineAgents(ctx, c, s), examineParticipants(ctx, c), []finding{a.examineCredentials()}, a.examineTrust(ctx, c, s)), *all), nil
	})
}

// findingsOutput lists the findings, most severe first. It omits FINE findings unless all is set.
func findingsOutput(list []finding, all bool) *output {
	out := &output{lines: []any{}, text: new(text)}
	for _, level := range []string{levelBroken, levelAdvice, levelFine} {
		for _, f := range list {
			if f.Level != level || level == levelFine && !all {
				continue
			}
			out.lines = append(out.lines, f)
			out.text.line("%-6s  %s, %s: %s", f.Level, f.About, f.Subject, f.Message)
			out.text.lines("        %s", f.Fix)
			if level == levelBroken {
				out.err = errReported
			}
		}
	}
	if len(out.lines) == 0 {
		out.text.line("No problems found in %d checks.", len(list))
	}
	out.value = object{"findings": out.lines, "looked_at": len(list)}
	return out
}

// examineCredentials checks the credentials of this command. Servers report theirs by alerts.
func (a *app) examineCredentials() finding {
	if a.insecure {
		return finding{"cluster", levelAdvice, "TLS", auth.InsecureWarning, "create credentials with 'concordat init', and restart all processes without --insecure"}
	}
	creds, err := a.clientCredentials()
	if err == nil {
		err = creds.Problem()
	}
	if err != nil {
		return finding{"cluster", levelAdvice, "credentials", err.Error(), auth.Remedy}
	}
	return finding{"cluster", levelFine, "credentials", creds.Path() + " is valid until " + creds.Expires().Format(time.DateOnly), ""}
}

// examineTrust names the processes that are behind this command's credentials in a change of CAs.
func (a *app) examineTrust(ctx context.Context, c *client.Client, s *clusterStatus) (list []finding) {
	creds, err := a.clientCredentials()
	if creds == nil || err != nil {
		return nil
	}
	trusts := make([][]*pb.Trust, len(s.nodes))
	explain.Concurrently(s.nodes, func(i int, n client.NodeStatus) {
		if n.Err == nil {
			stats, _ := c.Statistics(ctx, n.Address) // a node that does not answer counts as unknown below
			trusts[i] = stats.GetTrusts()
		}
	})
	behind, known := map[string]string{}, map[string]bool{}
	for _, t := range slices.Concat(trusts...) {
		id := t.GetIdentity()
		behind[id] = cmp.Or(behind[id], creds.Lag(auth.Trust{CAs: t.GetCas(), Issuer: t.GetIssuer()}))
		known[id] = known[id] || len(t.GetCas()) > 0
	}
	if creds.Rotating() {
		// The CA's directory has the identities that are not connected, also those without a file.
		dir := auth.Directory(filepath.Dir(creds.Path()))
		issued, _ := dir.Missing()
		files, _ := dir.List()
		for _, file := range files {
			issued = append(issued, file.Self().Identity)
		}
		for _, id := range issued {
			behind[id.String()] += ""
		}
	}
	for _, id := range slices.Sorted(maps.Keys(behind)) {
		if behind[id] != "" {
			list = append(list, finding{id, levelAdvice, "CA", behind[id], "install its current credentials before the next step of the CA's replacement"})
		} else if creds.Rotating() && !known[id] {
			list = append(list, finding{id, levelAdvice, "CA", "was not checked: it is not connected, or does not say which CAs it trusts",
				"make sure that it has its current credentials before the next step of 'concordat cert rotate-ca'"})
		}
	}
	return list
}

// maxLag is the replication lag, in log entries, above which doctor warns.
const maxLag = 1000

// examineNodes checks that there is a leader and that the nodes are reachable and agree with each other.
func examineNodes(sum *clusterStatus) (list []finding) {
	if sum.leader == "" {
		list = append(list, finding{"cluster", levelBroken, "leader", "no leader is ready", "check that a majority of the nodes are running and can reach each other: concordat cluster status"})
	} else {
		list = append(list, finding{"cluster", levelFine, "leader", sum.leader + " is the leader", ""})
	}
	for _, n := range sum.best.GetNodes() {
		if !n.GetVoter() {
			list = append(list, finding{"node/" + n.GetId(), levelAdvice, "learner", "has not caught up, and does not vote",
				"if this lasts, read its log and check that the leader can reach " + n.GetRaftAddress() + ", or run: concordat cluster remove " + n.GetId()})
		}
	}
	for _, n := range sum.nodes {
		if errors.As(n.Err, new(*auth.CertificateError)) {
			list = append(list, finding{"node at " + n.Address, levelBroken, "credentials", n.Err.Error(), "install current credentials in the process that the message names"})
			continue
		}
		if n.Err != nil {
			list = append(list, finding{"node at " + n.Address, levelBroken, "reachable", n.Err.Error(), "start the node or fix its network"})
			continue
		}
		st := n.Status
		about := "node/" + st.GetNode()
		list = append(list, finding{about, levelFine, "reachable", "answers at " + n.Address + explain.IfSet(", when asked through the node at %s", n.Relay), ""})
		if st.GetWaiting() != "" {
			list = append(list, finding{about, levelBroken, "cluster", "belongs to no cluster", st.GetWaiting()})
			continue
		}
		if st.GetClusterId() != sum.best.GetClusterId() && st.GetClusterId() != "" {
			list = append(list, finding{about, levelBroken, "cluster", "belongs to cluster " + st.GetClusterId() + ", the others to " + sum.best.GetClusterId(), "remove its address from --nodes, or, if it should be in this cluster, restart it with its own --data-dir"})
		}
		if lag := sum.lag(st); lag > maxLag {
			list = append(list, finding{about, levelAdvice, "lag", fmt.Sprintf("is %d log entries behind", lag), "check its disk and network; if it does not catch up, read its log"})
		}
		if st.GetVersion() != sum.best.GetVersion() {
			list = append(list, finding{about, levelAdvice, "version", "runs " + st.GetVersion() + ", " + sum.best.GetNode() + " runs " + sum.best.GetVersion(), "finish the upgrade"})
		}
		for _, alert := range st.GetAlerts() {
			switch name, _, _ := strings.Cut(alert, " "); name {
			case "lost_commits": // see examineLosses
			case "ambiguous_primary":
				list = append(list, finding{"cluster", levelBroken, "alert", alert, "concordat alerts list"})
			case "split", "outage": // no other check shows these
				list = append(list, finding{about, levelBroken, "alert", alert, "concordat alerts list"})
			default:
				list = append(list, finding{about, levelAdvice, "alert", alert, "concordat alerts list"})
			}
		}
	}
	return list
}

// examineParticipants checks all registered participants concurrently.
func examineParticipants(ctx context.Context, c *client.Client) []finding {
	registry, err := c.ListParticipants(ctx)
	if err != nil {
		return []finding{{"cluster", levelBroken, "registry", err.Error(), "reading the registry requires a leader; restore one first"}}
	}
	registry = slices.DeleteFunc(registry, func(p *pb.ParticipantInfo) bool { return p.GetState() == stateRemoved })
	each, uses := make([][]finding, len(registry)), make([]connectionUse, len(registry))
	explain.Concurrently(registry, func(i int, p *pb.ParticipantInfo) { each[i] = examineParticipant(ctx, c, p, &uses[i]) })
	return append(slices.Concat(each...), examineConnections(uses)...)
}

// examineParticipant checks one participant. If it gets as far as the database, it also fills in use.
func examineParticipant(ctx context.Context, c *client.Client, p *pb.ParticipantInfo, use *connectionUse) (list []finding) {
	about := "participant/" + p.GetName()
	ctx, cancel := context.WithTimeout(ctx, explain.ParticipantTimeout)
	defer cancel()
	if p.GetState() == stateQuarantined {
		return []finding{{about, levelBroken, "quarantine", "claimed twice that the cluster has lost history, and is not used", "see 'concordat participants acknowledge --help'"}}
	}
	if p.GetPendingIncarnation() != "" {
		list = append(list, finding{about, levelBroken, "incarnation", "restarted with different data (" + p.GetPendingIncarnation() + ") and is excluded from transactions",
			"check that its data is complete, then run: concordat participants add " + p.GetName() + " --accept-incarnation"})
	}
	list = append(list, examineLosses(p)...)
	if p.GetUndelivered() > 0 {
		list = append(list, finding{about, levelAdvice, "undelivered", fmt.Sprintf("has not acknowledged %d decisions", p.GetUndelivered()), "concordat tx list --participant " + p.GetName() + " --unfinished"})
	}
	d, err := c.DescribeParticipant(ctx, p.GetName())
	for _, alert := range d.GetAlerts() {
		if name := alert.GetName(); name == "nodes" || name == "blocked" { // the other checks would fail for this reason
			return append(list, finding{about, levelBroken, name, alert.GetSummary(), alert.GetAction()})
		}
	}
	answers := func(e *pb.EndpointState) bool { return e.GetProblem() == "" }
	awaitsAdmission := notAdmitted(p) && slices.ContainsFunc(p.GetEndpointStates(), answers)
	if awaitsAdmission && examineLosses(p) == nil {
		list = append(list, finding{about, levelBroken, "admission", "the cluster has not admitted a server of its database yet", "that usually takes a second; if it lasts, run: concordat alerts list"})
	}
	if err == nil && !p.GetReachable() && !awaitsAdmission {
		err = errors.New("does not answer at " + endpointsText(p))
	}
	if endpoints := endpointsText(p); !p.GetReachable() && strings.Contains(endpoints, "TLS handshake") {
		return append(list, finding{about, levelBroken, "credentials", endpoints, "install current credentials in the process that the message names"})
	}
	if err != nil && slices.ContainsFunc(p.GetEndpoints(), inNode) {
		return append(list, finding{about, levelBroken, "reachable", "no node serves it: " + endpointsText(p),
			"see the findings about the nodes; if you have taken it off their lists, run: concordat participants remove " + p.GetName()})
	}
	if err != nil {
		return append(list, finding{about, levelBroken, "reachable", err.Error(), "start it, or register its new address: concordat participants add " + p.GetName() + " --endpoint HOST:PORT"})
	}
	for _, e := range p.GetEndpointStates() {
		list = append(list, examineEndpoint(p.GetName(), e))
	}
	for _, alert := range d.GetAlerts() {
		if alert.GetName() == "certificate" {
			list = append(list, finding{about, levelAdvice, "credentials", alert.GetSummary(), alert.GetAction()})
		}
	}
	if age := time.Duration(d.GetOldestPreparedSeconds() * float64(time.Second)); age > time.Minute {
		list = append(list, finding{about, levelAdvice, "in doubt", fmt.Sprintf("%d branches are prepared, the oldest for %s", d.GetPrepared(), explain.DurationText(age)), "concordat tx list --participant " + p.GetName() + " --unfinished --order oldest"})
	}
	diagnosis, err := c.Diagnose(ctx, p.GetName())
	*use = connectionUse{participant: p.GetName(), agents: len(p.GetEndpoints()), limits: diagnosis.GetConnectionLimits()}
	switch {
	case rpc.ReasonOf(err) == rpc.ReasonUnimplemented: // no database
	case rpc.ReasonOf(err) == rpc.ReasonUnreachable: // DescribeParticipant was relayed by a node
		if d.GetDatabase() {
			list = append(list, finding{about, levelAdvice, "database", "was not checked, because the participant cannot be reached from here: " + rpc.FromError(err).Message,
				"run 'concordat doctor' where " + strings.Join(p.GetEndpoints(), ", ") + " can be reached"})
		}
	case err != nil:
		list = append(list, finding{about, levelBroken, "database", err.Error(), "check the database and the participant's log"})
	}
	for _, f := range diagnosis.GetFindings() {
		list = append(list, finding{about, f.GetLevel().String(), f.GetSubject(), f.GetMessage(), f.GetMend()})
	}
	return list
}

// examineEndpoint reports on one endpoint of a participant that the leader reaches.
func examineEndpoint(name string, e *pb.EndpointState) finding {
	about, problem := "participant/"+name, e.GetAddress()+" "+problemText(e)
	switch {
	case e.GetProblem() == "":
		return finding{about, levelFine, "reachable", "answers at " + e.GetAddress(), ""}
	case inNode(e.GetAddress()):
		return finding{about, levelAdvice, "endpoint", problem, "see the findings about that node, and check that the leader can reach it"}
	case e.GetProblem() == rpc.ProblemNoDatabase:
		return finding{about, levelAdvice, "endpoint", problem, "check the database, and read the log of that agent"}
	}
	return finding{about, levelAdvice, "endpoint", problem + "; another endpoint is reachable",
		"if this endpoint is no longer used: concordat participants remove " + name + " --endpoint " + e.GetAddress()}
}
