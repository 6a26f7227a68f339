package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newClusterCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "cluster",
		Short:   "Show the cluster of nodes and change its leader",
		Example: "  concordat cluster status\n  concordat cluster members",
	}, newClusterStatusCommand(a), newClusterMembersCommand(a), newClusterTransferCommand(a))
}

func newClusterStatusCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show every node, the leader and the unfinished transactions",
		Long: `Ask every node for its own view. One address is enough: the others are learned
from the answers. LAG is how many log entries a node is behind the furthest.

PREPARING counts transactions that are not decided, DECIDED those that are decided
but not yet applied by every participant. Exit status 4 if no node answers.`,
		Example: `  concordat cluster status
  concordat cluster status --nodes 127.0.0.1:7002 -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		all := c.StatusAll(ctx)
		sum := summaryOf(all)
		nodes := nodeObjects(all, sum.furthest)
		value := sum.object()
		value["nodes"] = nodes
		if err := printList(out, value, nodes, func(w io.Writer) { statusTable(w, all, sum) }); err != nil {
			return err
		}
		return noAnswer(all)
	})
}

// summary is the cluster as a whole, as the best of the nodes sees it: the
// leader, or the one that is furthest.
type summary struct {
	best     *pb.StatusResponse // nil if no node answers
	leader   string             // of the newest term; empty if no node leads
	hidden   bool               // the leader did not answer; another node says that it leads
	furthest uint64
	alerts   int
}

func summaryOf(all []client.NodeStatus) summary {
	s := summary{furthest: furthestIndex(all)}
	answered := make(map[string]bool)
	for _, n := range all {
		if n.Err != nil {
			continue
		}
		st := n.Status
		answered[st.GetNode()] = true
		s.alerts += len(st.GetAlerts())
		better := st.GetAppliedIndex() > s.best.GetAppliedIndex()
		if st.GetReady() || s.best.GetReady() {
			better = st.GetReady() && (!s.best.GetReady() || st.GetTerm() > s.best.GetTerm())
		}
		if s.best == nil || better {
			s.best = st
		}
	}
	if s.best.GetReady() {
		s.leader = s.best.GetNode()
		return s
	}
	for _, n := range all { // the leader may not be reachable from here
		if leader := n.Status.GetLeader(); leader != "" && !answered[leader] {
			s.leader, s.hidden = leader, true
		}
	}
	return s
}

func (s summary) inDoubt() uint64 { return s.best.GetPreparing() + s.best.GetDeciding() }

func (s summary) object() object {
	return object{
		"cluster_id": s.best.GetClusterId(), "generation": s.best.GetGeneration(), "leader": s.leader, "term": count(s.best.GetTerm()),
		"in_doubt": count(s.inDoubt()), "needs_operator": count(s.best.GetNeedsOperator()), "alerts": s.alerts,
	}
}

// lines are what stands below the table.
func (s summary) lines() []string {
	if s.best == nil {
		return nil
	}
	lines := []string{fmt.Sprintf("%d unfinished transactions (%d not decided, %d decided and not applied everywhere), %d need an operator, %d alerts",
		s.inDoubt(), s.best.GetPreparing(), s.best.GetDeciding(), s.best.GetNeedsOperator(), s.alerts)}
	switch {
	case s.leader == "":
		lines = append(lines, "NO LEADER: nothing is decided until a majority of the nodes reach each other")
	case s.hidden:
		lines = append(lines, s.leader+" leads, but does not answer here; the nodes that answer pass on to it what it must do")
	}
	return lines
}

// noAnswer is the error of a cluster of which no node answered.
func noAnswer(all []client.NodeStatus) error {
	var errs []error
	for _, n := range all {
		if n.Err == nil {
			return nil
		}
		errs = append(errs, n.Err)
	}
	return rpc.Errorf(rpc.ReasonUnreachable, "no node answers; start one, or name others with --nodes: %w", errors.Join(errs...))
}

func nodeObjects(all []client.NodeStatus, furthest uint64) []object {
	nodes := make([]object, 0, len(all))
	for _, n := range all {
		o := object{"address": n.Address}
		if n.Err != nil {
			o["error"] = faultOf(n.Err)
		} else {
			o["status"], o["lag"] = message{n.Status}, count(lagOf(n.Status, furthest))
		}
		nodes = append(nodes, o)
	}
	return nodes
}

func statusTable(w io.Writer, all []client.NodeStatus, sum summary) {
	members := membersOf(all)
	g := newGrid(w, "NODE", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "PREPARING", "DECIDED", "FINISHED", "NEEDS OPERATOR", "ALERTS")
	for _, n := range all {
		if n.Err != nil {
			id := ""
			if i := slices.IndexFunc(members, func(m *member) bool { return m.RPCAddress == n.Address }); i >= 0 {
				id = members[i].ID
			}
			g.row(dash(id), n.Address, "no answer")
			continue
		}
		st := n.Status
		role := st.GetRole()
		if st.GetReady() {
			role += ", ready"
		}
		g.row(st.GetNode(), n.Address, role, count(st.GetTerm()), count(st.GetAppliedIndex()), count(lagOf(st, sum.furthest)),
			count(st.GetPreparing()), count(st.GetDeciding()), count(st.GetFinished()), count(st.GetNeedsOperator()),
			strconv.Itoa(len(st.GetAlerts())))
	}
	for _, m := range members {
		if m.RPCAddress == "" {
			g.row(m.ID, "-", "address not known")
		}
	}
	g.flush()
	for _, line := range sum.lines() {
		fmt.Fprintln(w, line)
	}
	for _, n := range all {
		if n.Err != nil && sum.best != nil { // else noAnswer says why
			fmt.Fprintln(w, printable(rpc.FromError(n.Err).Message))
		}
	}
	for _, n := range all {
		for _, alert := range n.Status.GetAlerts() {
			fmt.Fprintf(w, "ALERT %s: %s\n", printable(n.Status.GetNode()), printable(alert))
		}
	}
}

func count(n uint64) string { return strconv.FormatUint(n, 10) }

func newClusterTransferCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "transfer [NODE]",
		Short: "Hand the leadership to another node",
		Long: `Hand the leadership to another node, which is brought up to date first; without
NODE, to the one that is furthest. Transactions go on: those under way are taken
over, new ones wait for a moment.`,
		Example: `  concordat cluster transfer
  concordat cluster transfer n2`,
		Args: cobra.MaximumNArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		to := ""
		if len(args) == 1 {
			to = args[0]
		}
		resp, err := c.TransferLeadership(ctx, to)
		if err != nil {
			return err
		}
		if resp.GetLeader() == resp.GetFormer() {
			return out.print(message{resp}, line("%s leads already.", resp.GetLeader()))
		}
		return out.print(message{resp}, line("%s leads now; before, %s did.", resp.GetLeader(), resp.GetFormer()))
	})
}

// member is one node as cluster members shows it.
type member struct {
	ID          string  `json:"id"`
	Role        string  `json:"role"`  // By its own word; empty if it does not answer.
	Ready       bool    `json:"ready"` // It leads and takes transactions.
	Voter       bool    `json:"voter"`
	Reachable   bool    `json:"reachable"` // It answered now.
	RPCAddress  string  `json:"rpc_address"`
	RaftAddress string  `json:"raft_address"`
	HTTPAddress string  `json:"http_address"`
	Term        uint64  `json:"term,string"`
	Applied     uint64  `json:"applied_index,string"`
	Lag         uint64  `json:"lag,string"` // Log entries that it is behind the furthest node.
	Version     string  `json:"version"`
	Contact     float64 `json:"contact_seconds"` // Since it last heard of the leader.
	Error       *fault  `json:"error,omitempty"` // Why it did not answer.
}

// fault is an error as JSON.
type fault struct {
	Reason  rpc.ErrorReason `json:"reason"` // The typed reason, such as UNREACHABLE.
	Message string          `json:"message"`
}

func faultOf(err error) *fault {
	e := rpc.FromError(err)
	return &fault{e.Reason, e.Message}
}

func newClusterMembersCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "members",
		Short: "List the nodes: role, addresses, how far each is",
		Long: `List every node that the cluster knows of: its role by its own word, its addresses
as the others know them, how many log entries it is behind the furthest node, and
how long ago it heard of the leader. Exit status 4 if no node answers.`,
		Example: `  concordat cluster members
  concordat cluster members -o jsonl`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		all := c.StatusAll(ctx)
		if err := noAnswer(all); err != nil {
			return err
		}
		members := membersOf(all)
		return printList(out, object{"members": members}, members, func(w io.Writer) { membersTable(w, members) })
	})
}

// membersOf puts together what the nodes say of each other and of themselves.
func membersOf(all []client.NodeStatus) []*member {
	byID := map[string]*member{}
	of := func(id string) *member {
		if byID[id] == nil {
			byID[id] = &member{ID: id}
		}
		return byID[id]
	}
	for _, n := range all {
		for _, info := range n.Status.GetNodes() {
			m := of(info.GetId())
			m.Voter = m.Voter || info.GetVoter()
			m.RaftAddress = cmp.Or(m.RaftAddress, info.GetRaftAddress())
			m.RPCAddress = cmp.Or(m.RPCAddress, info.GetRpcAddress())
			m.HTTPAddress = cmp.Or(m.HTTPAddress, info.GetHttpAddress())
		}
	}
	furthest := furthestIndex(all)
	for _, n := range all {
		if n.Err == nil {
			of(n.Status.GetNode()).answered(n, furthest)
		}
	}
	for _, n := range all {
		for _, m := range byID {
			if n.Err != nil && m.RPCAddress == n.Address && !m.Reachable {
				m.Error = faultOf(n.Err)
			}
		}
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b *member) int { return cmp.Compare(a.ID, b.ID) })
}

// answered takes over what a node says of itself.
func (m *member) answered(n client.NodeStatus, furthest uint64) {
	st := n.Status
	m.Reachable, m.Role, m.Ready, m.Term = true, st.GetRole(), st.GetReady(), st.GetTerm()
	m.Applied, m.Lag = st.GetAppliedIndex(), lagOf(st, furthest)
	m.Version, m.Contact = st.GetVersion(), st.GetContactSeconds()
	m.RPCAddress = cmp.Or(m.RPCAddress, n.Address)
}

// furthestIndex is the highest index that any node knows to be committed.
func furthestIndex(all []client.NodeStatus) (index uint64) {
	for _, n := range all {
		index = max(index, n.Status.GetCommitIndex(), n.Status.GetAppliedIndex())
	}
	return index
}

func lagOf(st *pb.StatusResponse, furthest uint64) uint64 {
	return furthest - min(furthest, st.GetAppliedIndex())
}

func membersTable(w io.Writer, members []*member) {
	g := newGrid(w, "ID", "ROLE", "VOTER", "REACHABLE", "RPC", "RAFT", "HTTP", "APPLIED", "LAG", "CONTACT", "VERSION")
	for _, m := range members {
		applied, lag, contact := "-", "-", "-"
		if m.Reachable {
			applied, lag = count(m.Applied), count(m.Lag)
			contact = secondsText(m.Contact)
		}
		g.row(m.ID, dash(m.Role), yesNo(m.Voter), yesNo(m.Reachable), dash(m.RPCAddress), dash(m.RaftAddress), dash(m.HTTPAddress),
			applied, lag, contact, dash(m.Version))
	}
	g.flush()
}
