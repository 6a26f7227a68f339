package api

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Status returns this node's own view of the cluster.
func (s *Server) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	st := s.Replica.Status()
	out := &pb.StatusResponse{
		Node: st.NodeID, Role: st.Role, Term: st.Term, Leader: st.LeaderID, Ready: s.Coordinator.Leadership() != nil,
		AppliedIndex: st.AppliedIndex, CommitIndex: st.CommitIndex, LastIndex: st.LastIndex,
		Version: s.Version, ContactSeconds: st.LastContact.Seconds(), DiskLow: s.DiskLow(),
		Waiting:        s.Replica.Waiting(),
		Index:          s.Since(),
		IdPrefix:       access.CallerOf(ctx).IDPrefix(),
		Timeline:       s.Replica.Timeline(),
		ClusterVersion: s.Replica.Version(), MaxClusterVersion: fsm.MaxVersion,
	}
	alerts := visibleAlerts(ctx, s.allAlerts())
	if n := countLostDecisions(alerts); n > 0 {
		out.LostDecisions = &n
	}
	for _, a := range alerts {
		text := fmt.Sprintf("%s %s since %s", a.GetName(), cmp.Or(a.GetParticipant(), a.GetSource()), a.GetStartsAt().AsTime().Format(time.RFC3339))
		// Doctor shows this summary even if ListAlerts fails, which needs a working leader.
		if a.GetName() == "impaired" && a.GetSummary() != "" {
			text += ": " + a.GetSummary()
		}
		out.Alerts = append(out.Alerts, text)
	}
	slices.Sort(out.Alerts)
	addresses := map[string]fsm.NodeAddress{}
	s.Replica.View(func(m *fsm.Machine) {
		out.ClusterId = m.ClusterID()
		out.Generation = m.Generation()
		for _, a := range m.Nodes() {
			addresses[a.ID] = a
		}
		out.Preparing = uint64(m.PreparingCount())
		out.Deciding = uint64(m.UnfinishedCount() - m.PreparingCount())
		out.Finished = uint64(m.FinishedCount())
		out.NeedsOperator = uint64(len(m.NeedsOperator()))
	})
	out.LeaderRpcAddress = addresses[st.LeaderID].RPCAddress
	for _, p := range st.Members {
		a := addresses[p.ID]
		out.Nodes = append(out.Nodes, &pb.NodeInfo{
			Id: p.ID, RaftAddress: p.Address, Voter: p.Voter, RpcAddress: a.RPCAddress, HttpAddress: a.HTTPAddress,
		})
	}
	for _, a := range addresses {
		if !slices.ContainsFunc(out.Nodes, func(n *pb.NodeInfo) bool { return n.GetRpcAddress() == a.RPCAddress }) {
			out.FormerAddresses = append(out.FormerAddresses, a.RPCAddress)
		}
	}
	slices.Sort(out.FormerAddresses)
	return out, nil
}

// countLostDecisions counts the transactions of the lost_decision alerts. Several participants may report the same one.
func countLostDecisions(alerts []*pb.Alert) uint64 {
	var ids []string
	var estimate uint64
	for _, a := range alerts {
		if a.GetName() != alert.LostDecision {
			continue
		}
		ids = append(ids, a.GetTransactions()...)
		if len(a.GetTransactions()) >= alerting.MaxTransactions {
			estimate = max(estimate, a.GetCount())
		}
	}
	slices.Sort(ids)
	return max(estimate, uint64(len(slices.Compact(ids))))
}

// Statistics returns the status and a few metrics of this node, or of the member that the request names.
func (s *Server) Statistics(ctx context.Context, req *pb.StatisticsRequest) (out *pb.StatisticsResponse, err error) {
	if node := req.GetNode(); node != "" && node != s.Cluster.NodeID {
		return s.relayStatistics(ctx, node)
	}

	out = s.Coordinator.Statistics()
	caller := access.CallerOf(ctx)
	out.Caller = caller.String()
	out.Operator = caller.MayOperate()
	out.UptimeSeconds = time.Since(s.started).Seconds()
	if disk, err := s.Replica.DiskSpace(); err == nil {
		out.DiskFreeRatio = new(disk.FreePercent() / 100)
	}
	if caller.MayOperate() {
		out.Agents = s.Agents()
		if s.Credentials != nil {
			out.Certificate = s.Credentials.Self().Certificate.Raw
		}
		for _, t := range s.Credentials.Trusts() {
			out.Trusts = append(out.Trusts, &pb.Trust{Identity: t.String(), Cas: t.CAs, Issuer: t.Issuer})
		}
	}
	out.Status, err = s.Status(ctx, &pb.StatusRequest{})
	return out, err
}

// relayStatistics asks another member on the caller's behalf, so that it shows only what the caller may see.
func (s *Server) relayStatistics(ctx context.Context, node string) (*pb.StatisticsResponse, error) {
	if !s.IsMember(node) {
		return nil, rpc.Errorf(rpc.ReasonNotFound, "%.64q is not a member: see 'concordat cluster status'", node)
	}
	// Followers rarely call each other, so their connection may still report an old failure.
	conn, err := s.peers.Redial(replicated.AddressOf(s.Replica, node), auth.Node.Named(node))
	if err != nil {
		return nil, err
	}
	return pb.NewInspectionClient(conn).Statistics(s.toPeer(access.Forward(ctx)), &pb.StatisticsRequest{})
}

// StateHash returns a hash of this node's replicated state and its log index.
func (s *Server) StateHash(ctx context.Context, _ *pb.StateHashRequest) (*pb.StateHashResponse, error) {
	out := &pb.StateHashResponse{}
	return out, s.scan(ctx, func() error {
		out.Index, out.Hash = s.Replica.StateHash()
		return nil
	})
}

// allAlerts returns the alerts of this node and, while it leads, of the cluster.
func (s *Server) allAlerts() []*pb.Alert { return append(s.Alerts(), s.Coordinator.Alerts()...) }

// visibleAlerts returns the alerts that the caller may see. The texts of an alert can name transactions, so a caller
// with an id prefix does not get them. A database's error can name hosts and users, so only operators get that.
// The names and causes of failing transactions are only for those who may read the transactions of every caller.
func visibleAlerts(ctx context.Context, alerts []*pb.Alert) (visible []*pb.Alert) {
	caller := access.CallerOf(ctx)
	for _, a := range alerts {
		if !caller.SeesParticipant(a.GetParticipant()) {
			continue
		}
		quotesReports := a.GetName() == alert.FailingTransactions || a.GetName() == alert.Outage
		hidesDetails := a.GetName() == alert.DatabaseDown && !caller.MayOperate() || quotesReports && !caller.SeesAllTransactions()
		if hidesDetails {
			a = proto.CloneOf(a)
			a.Summary, _, _ = strings.Cut(a.GetSummary(), ": ")
		}
		if caller.IDPrefix() != "" {
			a = proto.CloneOf(a)
			a.Summary = ""
			a.Action = ""
			a.Caller = ""
			a.Transactions = slices.DeleteFunc(a.Transactions, func(id string) bool { return !caller.SeesID(id) })
		}
		visible = append(visible, a)
	}
	return visible
}

// ListAlerts returns the firing alerts of the cluster, its nodes and its participants, or with req.Local only
// this node's.
func (s *Server) ListAlerts(ctx context.Context, req *pb.ListAlertsRequest) (*pb.ListAlertsResponse, error) {
	if req.GetLocal() {
		return &pb.ListAlertsResponse{Alerts: visibleAlerts(ctx, s.Alerts())}, nil
	}
	return atLeader(ctx, s, pb.Cluster_ListAlerts_FullMethodName, req,
		func(*coordinator.Leadership) (*pb.ListAlertsResponse, error) { return s.gatherAlerts(ctx), nil })
}

// gatherAlerts queries the other nodes and the participants concurrently, and merges their alerts with its own.
func (s *Server) gatherAlerts(ctx context.Context) *pb.ListAlertsResponse {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var mu sync.Mutex                // guards the maps
	alerts := map[string]*pb.Alert{} // by source, name, participant and caller
	answered := map[string]bool{}    // by source
	count := map[string]int{}        // of the alerts of a participant's endpoints together, by source
	add := func(source string, list []*pb.Alert, err error) {
		mu.Lock()
		defer mu.Unlock()
		answered[source] = answered[source] || err == nil
		for _, a := range visibleAlerts(ctx, list) {
			key := a.GetSource() + " " + a.GetName() + " " + a.GetParticipant() + " " + a.GetCaller()
			if alerts[key] == nil && strings.HasPrefix(source, "participant/") {
				if count[source]++; count[source] > rpc.MaxParticipantAlerts {
					continue
				}
			}
			// Several endpoints of a participant may report the same alert. Keep the highest count.
			if alerts[key].GetCount() <= a.GetCount() {
				alerts[key] = a
			}
		}
	}
	add("cluster", s.allAlerts(), nil)
	var wg sync.WaitGroup
	for _, p := range s.Replica.Status().Members {
		if p.ID != s.Cluster.NodeID {
			wg.Go(func() {
				list, err := ask(ctx, s, p.ID, pb.ClusterClient.ListAlerts, &pb.ListAlertsRequest{Local: true})
				add("node/"+p.ID, list.GetAlerts(), err)
			})
		}
	}
	for _, p := range view(s, (*fsm.Machine).Participants) {
		if p.State == fsm.ParticipantRemoved || p.Quarantine != nil || !access.CallerOf(ctx).SeesParticipant(p.Name) {
			continue
		}
		for _, endpoint := range p.Endpoints {
			wg.Go(func() {
				var d *pb.DescribeResponse
				conn, err := s.peers.Redial(endpoint, auth.Participant.Named(p.Name))
				if err == nil {
					d, err = pb.NewParticipantClient(conn).Describe(ctx, &pb.DescribeRequest{})
				}
				add("participant/"+p.Name, d.GetAlerts(), err)
			})
		}
	}
	wg.Wait()
	silent := slices.DeleteFunc(slices.Sorted(maps.Keys(answered)), func(source string) bool { return answered[source] })
	out := &pb.ListAlertsResponse{Silent: silent}
	for _, key := range slices.Sorted(maps.Keys(alerts)) {
		out.Alerts = append(out.Alerts, alerts[key])
	}
	return out
}
