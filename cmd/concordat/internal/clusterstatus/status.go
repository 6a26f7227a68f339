// Package clusterstatus combines the status reports of the nodes into one view of the cluster.
package clusterstatus

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Status holds the status that each node reports, and what follows from them for the whole cluster.
type Status struct {
	Nodes             []client.NodeStatus
	Best              *pb.StatusResponse // from the leader, else the most up-to-date node; nil if no node responded
	Leader            string             // of the highest term; empty if there is none
	LeaderUnreachable bool               // the leader did not respond, but another node named it
	commitIndex       uint64             // the highest index that any node knows to be committed
	Alerts            int
}

// New combines the responses of the nodes. It also returns an error if no node responded.
func New(nodes []client.NodeStatus) (*Status, error) {
	s := &Status{Nodes: nodes}
	answered := map[string]bool{}
	var errs []error
	for _, n := range nodes {
		if n.Err != nil {
			errs = append(errs, n.Err)
			continue
		}
		st := n.Status
		answered[st.GetNode()] = st.GetWaiting() == ""
		s.Alerts += len(st.GetAlerts())
		s.commitIndex = max(s.commitIndex, st.GetCommitIndex(), st.GetAppliedIndex())
		better := st.GetAppliedIndex() > s.Best.GetAppliedIndex() || s.Best.GetWaiting() != ""
		if st.GetReady() || s.Best.GetReady() {
			better = st.GetReady() && (!s.Best.GetReady() || st.GetTerm() > s.Best.GetTerm())
		}
		if s.Best == nil || better {
			s.Best = st
		}
	}
	if rejected, ok := errors.AsType[*auth.CertificateError](errors.Join(errs...)); s.Best == nil && ok {
		return s, rpc.Errorf(rpc.ReasonUnauthenticated, "%w; check --nodes and --credentials", rejected)
	}
	if s.Best == nil {
		return s, rpc.Errorf(rpc.ReasonUnreachable, "no node is responding; start one, or pass other addresses with --nodes: %w", errors.Join(errs...))
	}
	if s.Best.GetReady() {
		s.Leader = s.Best.GetNode()
		return s, nil
	}
	for _, n := range nodes { // the leader may not be reachable from here
		if leader := n.Status.GetLeader(); leader != "" && !answered[leader] {
			s.Leader = leader
			s.LeaderUnreachable = true
		}
	}
	return s, nil
}

// Rivalry describes the nodes that were recovered separately, or returns "" if there are none.
func (s *Status) Rivalry() string {
	var rivals []string
	for _, n := range s.Nodes {
		if slices.ContainsFunc(s.Nodes, n.IsRivalOf) {
			rivals = append(rivals, n.Status.GetNode()+" at "+n.Address)
		}
	}
	return explain.IfSet("the nodes %s do not form one cluster, because they were recovered or restored separately", strings.Join(rivals, ", "))
}

// Problem returns an error unless the nodes are one cluster with a leader.
func (s *Status) Problem() error {
	if rivalry := s.Rivalry(); rivalry != "" {
		return rpc.Errorf(rpc.ReasonWrongCluster, "%s; %s", rivalry, explain.KeepOneRecovery)
	}

	nodesOf := map[string][]string{}
	for _, n := range s.Nodes {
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
	case s.Best.GetWaiting() != "":
		return rpc.Errorf(rpc.ReasonNoLeader, "none of the responding nodes belongs to a cluster")
	case s.Leader == "":
		return rpc.Errorf(rpc.ReasonNoLeader, "no transaction can be decided until a majority of the nodes can reach each other")
	}
	return nil
}

// Lag returns the number of committed entries that a node has not applied.
func (s *Status) Lag(st *pb.StatusResponse) uint64 {
	return s.commitIndex - st.GetAppliedIndex()
}

// Unfinished counts the transactions that are undecided, or not yet applied everywhere.
func (s *Status) Unfinished() uint64 { return s.Best.GetPreparing() + s.Best.GetDeciding() }

// NeedsOperator counts the transactions that an operator must acknowledge or decide, as far as a node knows.
func NeedsOperator(st *pb.StatusResponse) uint64 {
	return st.GetNeedsOperator() + st.GetLostDecisions()
}

// Member is what the nodes know about one of them.
type Member struct {
	*pb.NodeInfo
	Status *pb.StatusResponse // nil if it did not respond
}

// Members merges the responses of the nodes into a list of members, sorted by id.
func (s *Status) Members() []*Member {
	byID := map[string]*Member{}
	of := func(id string) *Member {
		byID[id] = cmp.Or(byID[id], &Member{NodeInfo: &pb.NodeInfo{Id: id}})
		return byID[id]
	}
	nodes := slices.DeleteFunc(slices.Clone(s.Nodes), func(n client.NodeStatus) bool {
		inOtherCluster := n.Status.GetClusterId() != "" && n.Status.GetClusterId() != s.Best.GetClusterId()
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
		m.Status = n.Status
		m.RpcAddress = cmp.Or(m.RpcAddress, n.Address)
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b *Member) int { return cmp.Compare(a.GetId(), b.GetId()) })
}
