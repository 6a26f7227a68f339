package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// finding is what doctor says of one thing that it looked at.
type finding struct {
	About   string `json:"about"`   // cluster, node/ID or participant/NAME.
	Level   string `json:"level"`   // FINE, ADVICE or BROKEN.
	Subject string `json:"subject"` // What was checked.
	Message string `json:"message"` // What was found.
	Mend    string `json:"mend"`    // What to do about it; empty if FINE.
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
		Short: "Check nodes, participants and their databases, and say what to correct",
		Long: `Look at every node, every participant and the database under it, and say what is
wrong and what to do about it. Nothing is changed.

FINE is as it should be (shown with --all), ADVICE works and may not for long or
under load, BROKEN does not work, or not safely. Exit status: 0 nothing is BROKEN,
1 something is, 4 no node answers.`,
		Example: `  concordat doctor
  concordat doctor --all -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	all := cmd.Flags().Bool("all", false, "show what is fine, too")
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		nodes := c.StatusAll(ctx)
		if err := noAnswer(nodes); err != nil {
			return err
		}
		list := append(examineNodes(nodes), examineParticipants(ctx, c)...)
		if err := out.findings(list, *all); err != nil {
			return err
		}
		if slices.ContainsFunc(list, func(f finding) bool { return f.Level == levelBroken }) {
			return &statusError{exitError}
		}
		return nil
	})
}

// maxLag is how many entries a node may be behind before that is worth a word.
const maxLag = 1000

// examineNodes looks at the nodes beside each other.
func examineNodes(all []client.NodeStatus) (list []finding) {
	sum := summaryOf(all)
	if sum.leader == "" {
		list = append(list, finding{"cluster", levelBroken, "leader", "no node leads and is ready", "see that a majority of the nodes runs and reaches each other: concordat cluster status"})
	} else {
		list = append(list, finding{"cluster", levelFine, "leader", sum.leader + " leads", ""})
	}
	for _, n := range all {
		if n.Err != nil {
			list = append(list, finding{"node at " + n.Address, levelBroken, "reachable", n.Err.Error(), "start it or mend its network"})
			continue
		}
		st := n.Status
		about := "node/" + st.GetNode()
		list = append(list, finding{about, levelFine, "reachable", "answers at " + n.Address, ""})
		if st.GetClusterId() != sum.best.GetClusterId() && st.GetClusterId() != "" {
			list = append(list, finding{about, levelBroken, "cluster", "belongs to cluster " + st.GetClusterId() + ", the others to " + sum.best.GetClusterId(), "remove its address from --nodes. If it should be a member here, it was started on the data of the other cluster: give it its own --data-dir"})
		}
		if lag := lagOf(st, sum.furthest); lag > maxLag {
			list = append(list, finding{about, levelAdvice, "lag", fmt.Sprintf("is %d entries behind the furthest node", lag), "see to its disk and its network; if it does not catch up, look at its log"})
		}
		if st.GetVersion() != sum.best.GetVersion() {
			list = append(list, finding{about, levelAdvice, "version", "runs " + st.GetVersion() + ", " + sum.best.GetNode() + " runs " + sum.best.GetVersion(), "finish the upgrade"})
		}
		for _, alert := range st.GetAlerts() {
			list = append(list, finding{about, levelAdvice, "alert", alert, "concordat alerts list"})
		}
	}
	return list
}

// examineParticipants looks at the registry, and asks each participant about itself.
func examineParticipants(ctx context.Context, c *client.Client) []finding {
	registry, err := c.ListParticipants(ctx)
	if err != nil {
		return []finding{finding{"cluster", levelBroken, "registry", err.Error(), "the registry is the leader's: see to that first"}}
	}
	registry = slices.DeleteFunc(registry, func(p *pb.ParticipantInfo) bool { return p.GetState() == stateRemoved })
	names := make([]string, len(registry))
	for i, p := range registry {
		names[i] = p.GetName()
	}
	each := make([][]finding, len(registry))
	eachOf(names, func(i int, _ string) { each[i] = examineParticipant(ctx, c, registry[i]) })
	return slices.Concat(each...)
}

func examineParticipant(ctx context.Context, c *client.Client, p *pb.ParticipantInfo) (list []finding) {
	about := "participant/" + p.GetName()
	ctx, cancel := context.WithTimeout(ctx, askEach)
	defer cancel()
	if p.GetPendingIncarnation() != "" {
		list = append(list, finding{about, levelBroken, "incarnation", "came back with other data (" + p.GetPendingIncarnation() + ") and takes no part",
			"check that nothing is missing in them, then: concordat participants add " + p.GetName() + " --accept-incarnation"})
	}
	if p.GetUndelivered() > 0 {
		list = append(list, finding{about, levelAdvice, "undelivered", fmt.Sprintf("%d decided branches wait for it", p.GetUndelivered()), "concordat tx list --participant " + p.GetName() + " --unfinished"})
	}
	d, err := c.DescribeParticipant(ctx, p.GetName())
	if err == nil && !p.GetReachable() {
		err = errors.New("does not answer at " + endpointsText(p))
	}
	if err != nil {
		return append(list, finding{about, levelBroken, "reachable", err.Error(), "start it, or say where it is: concordat participants add " + p.GetName() + " --endpoint HOST:PORT"})
	}
	for _, e := range p.GetEndpointStates() {
		if e.GetProblem() == "" {
			list = append(list, finding{about, levelFine, "reachable", "answers at " + e.GetAddress(), ""})
		} else {
			list = append(list, finding{about, levelAdvice, "endpoint", e.GetAddress() + " " + problemText(e) + "; the participant answers elsewhere",
				"if nothing will serve it there again: concordat participants remove " + p.GetName() + " --endpoint " + e.GetAddress()})
		}
	}
	if d.GetInstance() != d.GetBoundInstance() {
		list = append(list, finding{about, levelBroken, "instance", "its database is instance " + d.GetInstance() + ", its data are bound to " + d.GetBoundInstance(),
			"see that it has everything that was promised, then: concordat participants accept-instance " + p.GetName()})
	}
	if age := time.Duration(d.GetOldestPreparedSeconds() * float64(time.Second)); age > time.Minute {
		list = append(list, finding{about, levelAdvice, "in doubt", fmt.Sprintf("%d branches are prepared, the oldest for %s", d.GetPrepared(), durationText(age)), "concordat tx list --participant " + p.GetName() + " --unfinished --order oldest"})
	}
	findings, err := c.Diagnose(ctx, p.GetName())
	switch {
	case rpc.ReasonOf(err) == rpc.ReasonUnimplemented: // no database
	case rpc.ReasonOf(err) == rpc.ReasonUnreachable: // a node has described it
		if d.GetInstance() != "" {
			list = append(list, finding{about, levelAdvice, "database", "was not examined, since only the nodes reach the participant: " + rpc.FromError(err).Message,
				"run 'concordat doctor' where " + strings.Join(p.GetEndpoints(), ", ") + " can be reached"})
		}
	case err != nil:
		list = append(list, finding{about, levelBroken, "database", err.Error(), "see to the database; the participant's log says more"})
	}
	for _, f := range findings {
		list = append(list, finding{about, f.GetLevel().String(), f.GetSubject(), f.GetMessage(), f.GetMend()})
	}
	return list
}

// findings prints what was found, the worst first.
func (o *output) findings(list []finding, all bool) error {
	shown := []finding{}
	for _, level := range []string{levelBroken, levelAdvice, levelFine} {
		for _, f := range list {
			if f.Level == level && (all || level != levelFine) {
				shown = append(shown, f)
			}
		}
	}
	return printList(o, object{"findings": shown, "looked_at": len(list)}, shown, func(w io.Writer) {
		for _, f := range shown {
			fmt.Fprintf(w, "%-6s  %s, %s: %s\n", f.Level, printable(f.About), printable(f.Subject), printable(f.Message))
			if f.Mend != "" {
				fmt.Fprintf(w, "        %s\n", printable(f.Mend))
			}
		}
		if len(shown) == 0 {
			fmt.Fprintf(w, "Nothing to mend; %d things were looked at.\n", len(list))
		}
	})
}
