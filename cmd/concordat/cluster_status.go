package main

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newClusterStatusCommand(a *app) *cobra.Command {
	return a.query(&cobra.Command{
		Use:   "status",
		Short: "Show the members, the leader and unfinished transactions",
		Long: `Show the status that each node reports. One address is enough; the command discovers the
others. If it cannot reach them, for example through a forwarded port, it queries them via
that node. LAG is the number of committed log entries that a node has not applied.

PREPARING counts undecided transactions. DECIDED counts decided transactions that some
participant has not applied yet. CONTACT is the time since a node last heard from the leader.

Exit status: 4 if no node responds or no leader is known; 1 if the nodes belong to
different clusters.`,
		Example: `  concordat cluster status
  concordat cluster status --nodes 127.0.0.1:7002 -o json`,
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		s, err := clusterstatus.New(c.StatusAll(ctx))
		nodes := mapped(s.Nodes, func(n client.NodeStatus) any {
			if n.Err != nil {
				return object{"address": n.Address, "error": errorInfoOf(n.Err)}
			}
			return object{"address": n.Address, "status": message{n.Status}, "lag": count(s.Lag(n.Status))}
		})
		value := object{
			"cluster_id": s.Best.GetClusterId(), "generation": s.Best.GetGeneration(), "leader": s.Leader, "term": count(s.Best.GetTerm()),
			"in_doubt": count(s.Unfinished()), "needs_operator": count(clusterstatus.NeedsOperator(s.Best)), "alerts": s.Alerts, "nodes": nodes,
		}
		return &output{value: value, lines: nodes, text: clusterStatusText(s), err: cmp.Or(err, s.Problem())}, nil
	})
}

func clusterStatusText(s *clusterstatus.Status) *text {
	t := table("NODE", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "PREPARING", "DECIDED", "FINISHED", "NEEDS OPERATOR", "ALERTS")
	members := s.Members()
	idAt := map[string]string{}
	for _, m := range members {
		idAt[m.GetRpcAddress()] = m.GetId()
	}
	for _, n := range s.Nodes {
		switch st := n.Status; {
		case n.Err != nil:
			t.row(idAt[n.Address], n.Address, "no answer")
		case st.GetWaiting() != "":
			t.row(st.GetNode(), n.Address, "waiting")
		default:
			t.row(st.GetNode(), n.Address, st.GetRole()+when(st.GetReady(), ", ready"), st.GetTerm(), st.GetAppliedIndex(), s.Lag(st),
				st.GetPreparing(), st.GetDeciding(), st.GetFinished(), clusterstatus.NeedsOperator(st), len(st.GetAlerts()))
		}
	}
	for _, m := range members {
		if m.GetRpcAddress() == "" {
			t.row(m.GetId(), "", "address not known")
		}
	}
	if s.Best == nil { // the error of the command says why
		return t
	}
	t.line("%d unfinished transactions (%d not decided, %d decided and not applied everywhere), %d need an operator, %d alerts",
		s.Unfinished(), s.Best.GetPreparing(), s.Best.GetDeciding(), clusterstatus.NeedsOperator(s.Best), s.Alerts)
	addMembers(t, members, s.Best.GetClusterVersion())

	if s.LeaderUnreachable {
		t.line("%s is the leader but cannot be reached from here; the other nodes forward requests to it", s.Leader)
	}
	for _, n := range s.Nodes {
		if n.Err != nil {
			t.line("%s", rpc.FromError(n.Err).Message)
		}
		if n.Relay != "" {
			t.line("%s cannot be reached from here, and was asked through the node at %s", n.Status.GetNode(), n.Relay)
		}
		t.lines("%s", n.Status.GetWaiting())
		for _, alert := range n.Status.GetAlerts() {
			t.line("ALERT %s: %s", n.Status.GetNode(), alert)
		}
	}
	return t
}

// addMembers adds a table of the Raft configuration.
func addMembers(t *text, members []*clusterstatus.Member, clusterVersion uint32) {
	if len(members) == 0 {
		return
	}
	t.line("").header("NODE", "VOTER", "RAFT", "HTTP", "CONTACT", "VERSION")
	for _, m := range members {
		contact := when(m.Status != nil, explain.SecondsText(m.Status.GetContactSeconds()))
		t.row(m.GetId(), yesNo(m.GetVoter()), m.GetRaftAddress(), m.GetHttpAddress(), contact, m.Status.GetVersion())
	}
	t.line("cluster version %d", clusterVersion)
}
