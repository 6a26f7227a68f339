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

	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newClusterCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "cluster",
		Short:   "Inspect the cluster, change its members and transfer its leadership",
		Example: "  concordat cluster status\n  concordat cluster members",
	}, newClusterStatusCommand(a), newClusterMembersCommand(a), newClusterTransferCommand(a),
		newClusterJoinCommand(a), newClusterReplaceCommand(a), newClusterRemoveCommand(a), newClusterRecoverCommand(a))
}

func newClusterStatusCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show every node, the leader and the unfinished transactions",
		Long: `Show the status that each node reports. One address is enough; the command discovers
the others. LAG is the number of committed log entries that a node has not applied.

PREPARING counts undecided transactions. DECIDED counts decided transactions that some
participant has not applied yet. Exit status: 4 if no node responds.`,
		Example: `  concordat cluster status
  concordat cluster status --nodes 127.0.0.1:7002 -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		all := c.StatusAll(ctx)
		sum := summaryOf(all)
		nodes := nodeObjects(all, sum.commitIndex)
		value := sum.object()
		value["nodes"] = nodes
		if err := printList(out, value, nodes, func(w io.Writer) { statusTable(w, all, sum) }); err != nil {
			return err
		}
		return checkAnyReachable(all)
	})
}

// summary is the status of the whole cluster.
type summary struct {
	best              *pb.StatusResponse // from the leader, else the most up-to-date node; nil if no node responded
	leader            string             // of the highest term; empty if there is none
	leaderUnreachable bool               // the leader did not respond, but another node named it
	commitIndex       uint64
	alerts            int
}

func summaryOf(all []client.NodeStatus) summary {
	s := summary{commitIndex: maxCommitIndex(all)}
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
			s.leader, s.leaderUnreachable = leader, true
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

// lines returns the footer of the status table.
func (s summary) lines() []string {
	if s.best == nil {
		return nil
	}
	lines := []string{fmt.Sprintf("%d unfinished transactions (%d not decided, %d decided and not applied everywhere), %d need an operator, %d alerts",
		s.inDoubt(), s.best.GetPreparing(), s.best.GetDeciding(), s.best.GetNeedsOperator(), s.alerts)}
	switch {
	case s.leader == "":
		lines = append(lines, "NO LEADER: no transaction can be decided until a majority of the nodes can reach each other")
	case s.leaderUnreachable:
		lines = append(lines, s.leader+" is the leader but cannot be reached from here; the other nodes forward requests to it")
	}
	return lines
}

// checkAnyReachable returns an error if no node responded.
func checkAnyReachable(all []client.NodeStatus) error {
	var errs []error
	for _, n := range all {
		if n.Err == nil {
			return nil
		}
		errs = append(errs, n.Err)
	}
	return rpc.Errorf(rpc.ReasonUnreachable, "no node responds; start one, or pass other addresses with --nodes: %w", errors.Join(errs...))
}

func nodeObjects(all []client.NodeStatus, commitIndex uint64) []object {
	nodes := make([]object, 0, len(all))
	for _, n := range all {
		o := object{"address": n.Address}
		if n.Err != nil {
			o["error"] = errorInfoOf(n.Err)
		} else {
			o["status"], o["lag"] = message{n.Status}, count(lagOf(n.Status, commitIndex))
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
		g.row(st.GetNode(), n.Address, role, count(st.GetTerm()), count(st.GetAppliedIndex()), count(lagOf(st, sum.commitIndex)),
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
		if n.Err != nil && sum.best != nil { // otherwise checkAnyReachable reports the errors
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
		Short: "Transfer the leadership to another node",
		Long: `Transfer the leadership to NODE, or by default to the most up-to-date node. That node
catches up first, then continues the transactions in flight. New transactions wait
briefly.`,
		Example: `  concordat cluster transfer
  concordat cluster transfer n2`,
		Args: cobra.MaximumNArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		to := ""
		if len(args) == 1 {
			to = args[0]
		}
		resp, err := c.TransferLeadership(ctx, to)
		if err != nil {
			return err
		}
		if resp.GetLeader() == resp.GetFormer() {
			return out.print(message{resp}, line("%s is already the leader.", resp.GetLeader()))
		}
		return out.print(message{resp}, line("%s is now the leader (was %s).", resp.GetLeader(), resp.GetFormer()))
	})
}

// member is a row of 'cluster members'. The field comments appear in docs/cli.md.
type member struct {
	ID          string     `json:"id"`
	Role        string     `json:"role"`  // The role that the node reports; empty if it did not respond.
	Ready       bool       `json:"ready"` // Whether the node is the leader and accepts transactions.
	Voter       bool       `json:"voter"`
	Reachable   bool       `json:"reachable"` // Whether the node responded to this command.
	RPCAddress  string     `json:"rpc_address"`
	RaftAddress string     `json:"raft_address"`
	HTTPAddress string     `json:"http_address"`
	Term        uint64     `json:"term,string"`
	Applied     uint64     `json:"applied_index,string"`
	Lag         uint64     `json:"lag,string"` // Committed log entries that the node has not applied.
	Version     string     `json:"version"`
	MaxVersion  uint32     `json:"max_cluster_version"` // The highest cluster version that the node supports.
	Contact     float64    `json:"contact_seconds"`     // Time since the node's last contact with the leader.
	Error       *errorInfo `json:"error,omitempty"`     // Why the node did not respond.
}

// errorInfo is the JSON form of an error.
type errorInfo struct {
	Reason  rpc.ErrorReason `json:"reason"` // The typed reason, such as UNREACHABLE.
	Message string          `json:"message"`
}

func errorInfoOf(err error) *errorInfo {
	e := rpc.FromError(err)
	return &errorInfo{e.Reason, e.Message}
}

func newClusterMembersCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "members",
		Short: "List the nodes with their roles, addresses and replication lag",
		Long: `List every node of the cluster with its role and advertised addresses. LAG is the
number of committed log entries that the node has not applied, CONTACT the time since
it last heard from the leader. Exit status: 4 if no node responds.`,
		Example: `  concordat cluster members
  concordat cluster members -o jsonl`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		all := c.StatusAll(ctx)
		if err := checkAnyReachable(all); err != nil {
			return err
		}
		members := membersOf(all)
		return printList(out, object{"members": members}, members, func(w io.Writer) {
			membersTable(w, members)
			fmt.Fprintf(w, "cluster version %d\n", summaryOf(all).best.GetClusterVersion())
		})
	})
}

// membersOf merges the status responses into a list of members, sorted by id.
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
	commitIndex := maxCommitIndex(all)
	for _, n := range all {
		if n.Err == nil {
			of(n.Status.GetNode()).setStatus(n, commitIndex)
		}
	}
	for _, n := range all {
		for _, m := range byID {
			if n.Err != nil && m.RPCAddress == n.Address && !m.Reachable {
				m.Error = errorInfoOf(n.Err)
			}
		}
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b *member) int { return cmp.Compare(a.ID, b.ID) })
}

// setStatus fills in the fields that the node reports about itself.
func (m *member) setStatus(n client.NodeStatus, commitIndex uint64) {
	st := n.Status
	m.Reachable, m.Role, m.Ready, m.Term = true, st.GetRole(), st.GetReady(), st.GetTerm()
	m.Applied, m.Lag = st.GetAppliedIndex(), lagOf(st, commitIndex)
	m.Version, m.MaxVersion, m.Contact = st.GetVersion(), st.GetMaxClusterVersion(), st.GetContactSeconds()
	m.RPCAddress = cmp.Or(m.RPCAddress, n.Address)
}

// maxCommitIndex returns the highest index that any node knows to be committed.
func maxCommitIndex(all []client.NodeStatus) (index uint64) {
	for _, n := range all {
		index = max(index, n.Status.GetCommitIndex(), n.Status.GetAppliedIndex())
	}
	return index
}

func lagOf(st *pb.StatusResponse, commitIndex uint64) uint64 {
	return commitIndex - min(commitIndex, st.GetAppliedIndex())
}

func membersTable(w io.Writer, members []*member) {
	g := newGrid(w, "ID", "ROLE", "VOTER", "REACHABLE", "RPC", "RAFT", "HTTP", "APPLIED", "LAG", "CONTACT", "VERSION")
	for _, m := range members {
		applied, lag, contact := "-", "-", "-"
		if m.Reachable {
			applied, lag = count(m.Applied), count(m.Lag)
			contact = explain.SecondsText(m.Contact)
		}
		g.row(m.ID, dash(m.Role), yesNo(m.Voter), yesNo(m.Reachable), dash(m.RPCAddress), dash(m.RaftAddress), dash(m.HTTPAddress),
			applied, lag, contact, dash(m.Version))
	}
	g.flush()
}
