package suite

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxInquiry is the maximum number of branches in an inquiry (P7).
const maxInquiry = 1000

// fakeCluster acts as a leader and responds to inquiries with the answers that the checks have set.
type fakeCluster struct {
	session *session
	delay   sync.RWMutex // held for writing while answers are delayed

	mu        sync.Mutex // guards all below
	answers   map[resource.Ref]pb.BranchOutcome_Answer
	finished  []resource.Ref
	floor     rpc.Attempt
	asked     map[inquiry]int
	largest   int    // size of the largest inquiry about outcomes
	malformed string // describes the first malformed inquiry
}

// inquiry is a question about a branch: its outcome, or whether it is finished.
type inquiry struct {
	ref      resource.Ref
	finished bool
}

func (c *fakeCluster) setAnswer(b branch, a pb.BranchOutcome_Answer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.answers[b.Ref] = a
}

// finish raises the floor and replaces the list of finished branches.
func (c *fakeCluster) finish(floor rpc.Attempt, list ...resource.Ref) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.floor = resource.Newer(c.floor, floor)
	c.finished = list
}

// count returns how often the participant has asked q.
func (c *fakeCluster) count(q inquiry) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.asked[q]
}

// inquiries returns the number of inquiries about the outcome of b.
func (c *fakeCluster) inquiries(b branch) int { return c.count(inquiry{ref: b.Ref}) }

// observed returns the fields largest and malformed.
func (c *fakeCluster) observed() (largest int, malformed string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.largest, c.malformed
}

// Nodes implements server.Cluster.
func (c *fakeCluster) Nodes() []string { return []string{"leader"} }

// ApplicationOutcomes lets every application branch wait. The suite prepares none.
func (c *fakeCluster) ApplicationOutcomes(context.Context, string, *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	return &pb.ApplicationOutcomesResponse{}, nil
}

// Outcomes responds to an inquiry.
func (c *fakeCluster) Outcomes(_ context.Context, _ string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	if err := c.record(req); err != nil {
		return nil, err
	}
	c.delay.RLock()
	defer c.delay.RUnlock()
	term := c.session.fence().GetTerm()
	c.mu.Lock()
	defer c.mu.Unlock()
	resp := &pb.OutcomesResponse{Leader: true, Term: term, Floor: rpc.AttemptProto(c.floor)}
	known := req.GetFinished()
	for _, b := range req.GetBranches() {
		ref := branchref.FromProto(b)
		a := c.answers[ref]
		known = known || a != pb.BranchOutcome_ANSWER_UNSPECIFIED
		resp.Outcomes = append(resp.Outcomes, &pb.BranchOutcome{Branch: b, Answer: a, Finished: slices.Contains(c.finished, ref)})
	}
	if !known && len(resp.GetOutcomes()) > 0 {
		return nil, rpc.Errorf(rpc.ReasonNoLeader, "no leader is known at the moment")
	}
	return resp, nil
}

// record counts an inquiry, or returns an error if it is malformed.
func (c *fakeCluster) record(req *pb.OutcomesRequest) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if why := c.session.malformed(req); why != "" {
		c.malformed = cmp.Or(c.malformed, why)
		return rpc.Errorf(rpc.ReasonInvalidArgument, "%s", why)
	}
	for _, b := range req.GetBranches() {
		c.asked[inquiry{branchref.FromProto(b), req.GetFinished()}]++
	}
	if !req.GetFinished() {
		c.largest = max(c.largest, len(req.GetBranches()))
	}
	return nil
}

// malformed returns why a node would reject the inquiry, or "" if it is valid.
func (s *session) malformed(req *pb.OutcomesRequest) string {
	switch n := len(req.GetBranches()); {
	case req.GetClusterId() != "" && req.GetClusterId() != s.clusterID:
		return fmt.Sprintf("cluster_id %q, want %q", req.GetClusterId(), s.clusterID)
	case req.GetParticipant() != s.name:
		return fmt.Sprintf("participant %q, want %q", req.GetParticipant(), s.name)
	case n > maxInquiry:
		return fmt.Sprintf("%d branches in one inquiry, want at most %d", n, maxInquiry)
	}
	for i, b := range req.GetBranches() {
		_, digest := fsm.DigestFrom(b.GetDigest())
		switch {
		case b.GetParticipant() != s.name:
			return fmt.Sprintf("branches[%d].participant is %q, want %q", i, b.GetParticipant(), s.name)
		case !digest || b.GetId() == "" || b.GetAttempt().GetSequence() == 0:
			return fmt.Sprintf("branches[%d] lacks an id, attempt or digest: %v", i, b)
		}
	}
	return ""
}

// clusterServer serves the cluster to a participant in another process.
type clusterServer struct {
	pb.UnimplementedCoordinatorServer
	pb.UnimplementedClusterServer
	pb.UnimplementedAccessServer
	*fakeCluster
}

// Outcomes responds to an inquiry.
func (c clusterServer) Outcomes(ctx context.Context, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return c.fakeCluster.Outcomes(ctx, "", req)
}

// Status confirms the fence of the current check.
func (c clusterServer) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	f := c.session.fence()
	return &pb.StatusResponse{ClusterId: f.GetClusterId(), Generation: f.GetGeneration(), Term: f.GetTerm()}, nil
}

// GetPolicy returns a policy without revocations.
func (clusterServer) GetPolicy(context.Context, *pb.GetPolicyRequest) (*pb.Policy, error) {
	return &pb.Policy{}, nil
}

// AddParticipant accepts a participant that registers itself.
func (c clusterServer) AddParticipant(_ context.Context, req *pb.AddParticipantRequest) (*pb.ParticipantInfo, error) {
	if s := c.session; req.GetName() != s.name {
		return nil, rpc.Errorf(rpc.ReasonWrongParticipant, "participant %q tried to register, but %q is under test", req.GetName(), s.name)
	}
	return &pb.ParticipantInfo{Name: req.GetName(), Endpoints: req.GetEndpoints(), State: "active", Reachable: true}, nil
}

// ReportWaits chooses no victims.
func (c *fakeCluster) ReportWaits(context.Context, string, *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	return &pb.ReportWaitsResponse{}, nil
}

// ReportWaits implements pb.CoordinatorServer.
func (c clusterServer) ReportWaits(ctx context.Context, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	return c.fakeCluster.ReportWaits(ctx, "", req)
}

// ApplicationOutcomes implements pb.CoordinatorServer.
func (c clusterServer) ApplicationOutcomes(ctx context.Context, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	return c.fakeCluster.ApplicationOutcomes(ctx, "", req)
}
