package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newClusterCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "cluster",
		Short:   "Create, inspect, reconfigure, back up and restore the cluster",
		Example: "  concordat cluster status\n  concordat cluster backup monday.backup",
	}, newClusterBootstrapCommand(a), newClusterStatusCommand(a), newClusterTransferCommand(a),
		newClusterReplaceCommand(a), newClusterRemoveCommand(a),
		newClusterBackupCommand(a), newClusterRestoreCommand(a), newClusterRecoverCommand(a))
}

func newClusterBootstrapCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:   "bootstrap",
		Short: "Create a new cluster, once",
		Long: `Make the waiting nodes a cluster. Start them first, with empty data directories and the
same --peers. The command waits up to --deadline for all of them, and for a leader.

It changes nothing if a node in --nodes or --peers does not answer, or belongs to a
cluster. If it is interrupted, run it again. Do not let a supervisor run it: if all
nodes had lost their data, it would create an empty cluster in the place of yours.`,
		Example: `  concordat cluster bootstrap
  concordat cluster bootstrap --config concordat-cluster/admin.yaml --deadline 5m`,
	}), func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.Bootstrap(ctx)
		return show(resp, line("Created cluster %s with the members %s.", resp.GetClusterId(), strings.Join(resp.GetMembers(), ", "))), err
	})
}

// clusterStatus holds the status that each node reports, and what follows from them for the whole cluster.
type clusterStatus struct {
	nodes             []client.NodeStatus
	best              *pb.StatusResponse // from the leader, else the most up-to-date node; nil if no node responded
	leader            string             // of the highest term; empty if there is none
	leaderUnreachable bool               // the leader did not respond, but another node named it
	commitIndex       uint64             // the highest index that any node knows to be committed
	alerts            int
}

// newClusterStatus combines the responses of the nodes. It also returns an error if no node responded.
func newClusterStatus(nodes []client.NodeStatus) (*clusterStatus, error) {
	s := &clusterStatus{nodes: nodes}
	answered := map[string]bool{}
	var errs []error
	for _, n := range nodes {
		if n.Err != nil {
			errs = append(errs, n.Err)
			continue
		}
		st := n.Status
		answered[st.GetNode()] = st.GetWaiting() == ""
		s.alerts += len(st.GetAlerts())
		s.commitIndex = max(s.commitIndex, st.GetCommitIndex(), st.GetAppliedIndex())
		better := st.GetAppliedIndex() > s.best.GetAppliedIndex() || s.best.GetWaiting() != ""
		if st.GetReady() || s.best.GetReady() {
			better = st.GetReady() && (!s.best.GetReady() || st.GetTerm() > s.best.GetTerm())
		}
		if s.best == nil || better {
			s.best = st
		}
	}
	if rejected, ok := errors.AsType[*auth.CertificateError](errors.Join(errs...)); s.best == nil && ok {
		return s, rpc.Errorf(rpc.ReasonUnauthenticated, "%w; check --nodes and --credentials", rejected)
	}
	if s.best == nil {
		return s, rpc.Errorf(rpc.ReasonUnreachable, "no node responds; start one, or pass other addresses with --nodes: %w", errors.Join(errs...))
	}
	if s.best.GetReady() {
		s.leader = s.best.GetNode()
		return s, nil
	}
	for _, n := range nodes { // the leader may not be reachable from here
		if leader := n.Status.GetLeader(); leader != "" && !answered[leader] {
			s.leader, s.leaderUnreachable = leader, true
		}
	}
	return s, nil
}

// problem returns an error unless the nodes are one cluster with a leader.
func (s *clusterStatus) problem() error {
	nodesOf := map[string][]string{}
	for _, n := range s.nodes {
		if id := n.Status.GetClusterId(); id != "" {
			id += explain.IfSet(" as restored or recovered (timeline %s)", n.Status.GetTimeline()) // both keep the cluster id
			nodesOf[id] = append(nodesOf[id], n.Status.GetNode()+" at "+n.Address)
		}
	}
	var clusters []string
	for _, id := range slices.Sorted(maps.Keys(nodesOf)) {
		clusters = append(clusters, fmt.Sprintf("%s to cluster %s", strings.Join(nodesOf[id], ", "), id))
	}
	switch {
	case len(clusters) > 1:
		return rpc.Errorf(rpc.ReasonWrongCluster, "the nodes belong to different clusters: %s; remove the nodes of the wrong one from --nodes", strings.Join(clusters, "; "))
	case s.best.GetWaiting() != "":
		return rpc.Errorf(rpc.ReasonNoLeader, "no node that responds belongs to a cluster")
	case s.leader == "":
		return rpc.Errorf(rpc.ReasonNoLeader, "no transaction can be decided until a majority of the nodes can reach each other")
	}
	return nil
}

// lag returns the number of committed entries that a node has not applied.
func (s *clusterStatus) lag(st *pb.StatusResponse) uint64 {
	return s.commitIndex - st.GetAppliedIndex()
}

func (s *clusterStatus) unfinished() uint64 { return s.best.GetPreparing() + s.best.GetDeciding() }

func newClusterStatusCommand(a *app) *cobra.Command {
	return a.query(&cobra.Command{
		Use:   "status",
		Short: "Show every node, the leader and the unfinished transactions",
		Long: `Show the status that each node reports. One address is enough; the command discovers
the others. If it cannot reach them, as through a forwarded port, it asks that node about
them. LAG is the number of committed log entries that a node has not applied.

PREPARING counts undecided transactions. DECIDED counts decided transactions that some
participant has not applied yet. CONTACT is the time since a node last heard from the leader.

Exit status: 4 if no node responds or no leader is known; 1 if the nodes belong to
different clusters.`,
		Example: `  concordat cluster status
  concordat cluster status --nodes 127.0.0.1:7002 -o json`,
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		s, err := newClusterStatus(c.StatusAll(ctx))
		nodes := mapped(s.nodes, func(n client.NodeStatus) any {
			if n.Err != nil {
				return object{"address": n.Address, "error": errorInfoOf(n.Err)}
			}
			return object{"address": n.Address, "status": message{n.Status}, "lag": count(s.lag(n.Status))}
		})
		value := object{
			"cluster_id": s.best.GetClusterId(), "generation": s.best.GetGeneration(), "leader": s.leader, "term": count(s.best.GetTerm()),
			"in_doubt": count(s.unfinished()), "needs_operator": count(s.best.GetNeedsOperator()), "alerts": s.alerts, "nodes": nodes,
		}
		return &output{value: value, lines: nodes, text: s.text(), err: cmp.Or(err, s.problem())}, nil
	})
}

func (s *clusterStatus) text() *text {
	t := table("NODE", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "PREPARING", "DECIDED", "FINISHED", "NEEDS OPERATOR", "ALERTS")
	members, idAt := s.members(), map[string]string{}
	for _, m := range members {
		idAt[m.GetRpcAddress()] = m.GetId()
	}
	for _, n := range s.nodes {
		switch st := n.Status; {
		case n.Err != nil:
			t.row(idAt[n.Address], n.Address, "no answer")
		case st.GetWaiting() != "":
			t.row(st.GetNode(), n.Address, "waiting")
		default:
			t.row(st.GetNode(), n.Address, st.GetRole()+when(st.GetReady(), ", ready"), st.GetTerm(), st.GetAppliedIndex(), s.lag(st),
				st.GetPreparing(), st.GetDeciding(), st.GetFinished(), st.GetNeedsOperator(), len(st.GetAlerts()))
		}
	}
	for _, m := range members {
		if m.GetRpcAddress() == "" {
			t.row(m.GetId(), "", "address not known")
		}
	}
	if s.best == nil { // the error of the command says why
		return t
	}
	t.line("%d unfinished transactions (%d not decided, %d decided and not applied everywhere), %d need an operator, %d alerts",
		s.unfinished(), s.best.GetPreparing(), s.best.GetDeciding(), s.best.GetNeedsOperator(), s.alerts)
	addMembers(t, members, s.best.GetClusterVersion())

	if s.leaderUnreachable {
		t.line("%s is the leader but cannot be reached from here; the other nodes forward requests to it", s.leader)
	}
	for _, n := range s.nodes {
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
func addMembers(t *text, members []*member, clusterVersion uint32) {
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

// member is what the nodes know about one of them.
type member struct {
	*pb.NodeInfo
	Status *pb.StatusResponse // nil if it did not respond
}

// members merges the responses of the nodes into a list of members, sorted by id.
func (s *clusterStatus) members() []*member {
	byID := map[string]*member{}
	of := func(id string) *member {
		byID[id] = cmp.Or(byID[id], &member{NodeInfo: &pb.NodeInfo{Id: id}})
		return byID[id]
	}
	nodes := slices.DeleteFunc(slices.Clone(s.nodes), func(n client.NodeStatus) bool {
		inOtherCluster := n.Status.GetClusterId() != "" && n.Status.GetClusterId() != s.best.GetClusterId()
		return n.Err != nil || n.Status.GetWaiting() != "" || inOtherCluster
	})

	for _, n := range nodes {
		for _, info := range n.Status.GetNodes() {
			m := of(info.GetId())
			m.Voter = m.Voter || info.GetVoter()
			m.RaftAddress = cmp.Or(m.RaftAddress, info.GetRaftAddress())
			m.RpcAddress = cmp.Or(m.RpcAddress, info.GetRpcAddress())
			m.HttpAddress = cmp.Or(m.HttpAddress, info.GetHttpAddress())
		}
	}
	for _, n := range nodes {
		m := of(n.Status.GetNode())
		m.Status, m.RpcAddress = n.Status, cmp.Or(m.RpcAddress, n.Address)
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b *member) int { return cmp.Compare(a.GetId(), b.GetId()) })
}

func newClusterTransferCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:   "transfer [NODE]",
		Short: "Transfer the leadership to another node",
		Long: `Transfer the leadership to NODE, or by default to the most up-to-date node. That node
catches up first, then continues the transactions in flight. New transactions wait
briefly.`,
		Example: `  concordat cluster transfer
  concordat cluster transfer n2`,
		Args: cobra.MaximumNArgs(1),
	}), func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		resp, err := c.TransferLeadership(ctx, optionalArg(args))
		if resp.GetLeader() == resp.GetFormer() {
			return show(resp, line("%s is already the leader.", resp.GetLeader())), err
		}
		return show(resp, line("%s is now the leader (was %s).", resp.GetLeader(), resp.GetFormer())), err
	})
}

func newClusterRemoveCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a node from the cluster",
		Long: `Remove a running or lost node. A leader first transfers its leadership. A running node
exits a few seconds later, and cannot return with its data. The removal also revokes
node/NODE, so none of its certificates can join again until 'concordat access reinstate'.

The cluster refuses unless a majority of the remaining voters responds. With --force it
then stops deciding transactions until enough of them are back. If the quorum is already
lost, see 'concordat cluster recover'.`,
		Example: "  concordat cluster remove n3",
		Args:    cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	force := cmd.Flags().Bool("force", false, "remove the node although the cluster loses its quorum; needs --reason")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if *force && strings.TrimSpace(a.reason) == "" {
			return usageErrorf("--force: explain with --reason why the cluster may lose its quorum")
		}
		return a.print(a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			s, err := newClusterStatus(c.StatusAll(ctx))
			if err != nil {
				return nil, err
			}
			id := args[0]
			if !slices.ContainsFunc(s.best.GetNodes(), func(n *pb.NodeInfo) bool { return n.GetId() == id }) {
				return nil, rpc.Errorf(rpc.ReasonNotFound, "%q is not a member: see 'concordat cluster status'", id)
			}
			resp, err := c.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: id, Force: *force, JoinedBefore: s.best.GetLastIndex() + 1})
			if resp.GetPending() {
				return show(resp, line("The cluster has no quorum now. The removal of %s completes when a majority of the other voters runs.", id)), err
			}
			t := line("%s is removed. Take its address out of every --nodes, also in admin.yaml.", id)
			if !a.insecure {
				t.line("Its certificates are revoked. To use the id again, run 'concordat access reinstate node/%s'.", id)
			}
			return show(resp, t), err
		}))
	}
	return cmd
}

func newClusterRecoverCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "recover --data-dir DIR",
		Short: "Make one stopped node a cluster again after the quorum is lost",
		Long: `Use this only if a majority of the nodes has lost its data for good. It can lose
acknowledged transactions. Stop all nodes, find the newest log with --dry-run (highest
generation, then term, then index), and run the command on that node only.

The node becomes the only member of a new generation. It refuses the former members, and
so does every participant that it has called. The old files move to a subdirectory
previous-TIME. Start the node as before, then start the others: an empty node joins, and
one with old data needs 'concordat cluster replace'.

--config takes the node's file. If root runs the command, the new files get the owner of
the directory. It refuses a node whose certificate (--credentials) the log has revoked.`,
		Example: `  concordat cluster recover --data-dir data/n1 --dry-run
  concordat cluster recover --data-dir data/n1`,
	})
	dir := cmd.Flags().String("data-dir", "", "data directory of the stopped node")
	nodeSetting(cmd.Flags(), "data-dir")
	dryRun := cmd.Flags().Bool("dry-run", false, "only show where the log ends and what may be lost")
	generation := cmd.Flags().Uint32("generation", 0, "number of the new generation, if the alert history_lost names one (default: the next)")
	a.tlsFlags(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		if *dir == "" {
			return usageErrorf("--data-dir: specify the data directory of the stopped node")
		}
		stored, err := cluster.ReadState(*dir)
		if err != nil {
			return err
		}
		describeLoss(a.stdout, stored)
		if *dryRun {
			return nil
		}

		if err := a.checkNotRevoked(stored.Machine.Policy(), stored.NodeID); err != nil {
			return err
		}
		cluster.AuditOffline(stored.Machine, stored.NodeID, "Recover", a.reason)
		if err := cluster.StartGeneration(*dir, stored.NodeID, stored.Machine, *generation); err != nil {
			return err
		}
		_, err = fmt.Fprintf(a.stdout, "\n%s is now the only member of generation %d. Start it as before, and the other nodes once it leads.\n"+
			"Then 'concordat participants prepared --needs-operator' and 'concordat tx list --state preparing --all' list what you must decide.\n", stored.NodeID, stored.Machine.Generation())
		return err
	}
	return cmd
}

// describeLoss says what a recovery from s may lose.
func describeLoss(w io.Writer, s *cluster.StoredState) {
	var members, undecided []string
	for _, m := range s.Members {
		members = append(members, m.ID)
	}
	for _, t := range s.Machine.Unfinished() {
		if t.State == fsm.Preparing {
			undecided = append(undecided, t.ID)
		}
	}
	fmt.Fprintf(w, "Node %s of cluster %s, with the members %s.\nIts log ends in generation %d, term %d, at index %d",
		s.NodeID, s.Machine.ClusterID(), strings.Join(members, ", "), s.Machine.Generation(), s.LastTerm, s.LastIndex)
	if !s.LastTime.IsZero() {
		fmt.Fprintf(w, " (%s)", s.LastTime.UTC().Format(time.RFC3339))
	}
	fmt.Fprintf(w, `.

What may be lost:
- Everything that other nodes logged after that entry: transactions, registered participants, grants and revocations.
  Participants keep what they have committed. Their prepared branches of lost transactions keep their locks.
- The decisions of the %d transactions that are undecided in this log: %s
- The %d decisions of the last entry, which a majority may not have accepted: %s
`, len(undecided), dash(strings.Join(undecided, " ")), len(s.Uncertain), dash(strings.Join(s.Uncertain, " ")))
}
