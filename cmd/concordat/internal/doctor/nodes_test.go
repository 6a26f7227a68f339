package doctor

import (
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestImpairedNodeIsBroken(t *testing.T) {
	const reason = "the disk of n1 is slow: a log write has taken 800ms"
	leader := &pb.StatusResponse{Node: "n1", Ready: true, Alerts: []string{"impaired node/n1 since 2026-01-02T15:04:05Z: " + reason}}
	status, err := clusterstatus.New([]client.NodeStatus{{Status: leader}})
	if err != nil {
		t.Fatal(err)
	}

	findings := examineNodes(status, nil)
	if !slices.ContainsFunc(findings, func(f Finding) bool { return f.Level == Broken && f.Message == reason }) {
		t.Errorf("no finding gives the reason: %v", findings)
	}
}

func TestCriticalAlertIsBroken(t *testing.T) {
	for name, want := range map[string]string{"lost_decision": Broken, "needs_operator": Broken, "lost_commits": Broken, "disk_reserve": Broken, "join": Advice} {
		alert := name + " cluster since 2026-01-02T15:04:05Z"
		status, err := clusterstatus.New([]client.NodeStatus{{Status: &pb.StatusResponse{Node: "n1", Ready: true, Alerts: []string{alert}}}})
		if err != nil {
			t.Fatal(err)
		}
		if findings := examineNodes(status, nil); !slices.ContainsFunc(findings, func(f Finding) bool { return f.Level == want && f.Message == alert }) {
			t.Errorf("%s is not %s: %v", name, want, findings)
		}
	}
}

func TestSeparateRecoveriesAreTheOnlyFinding(t *testing.T) {
	statusWith := func(other *pb.StatusResponse) *clusterstatus.Status {
		first := &pb.StatusResponse{Node: "n1", ClusterId: "c", Generation: 2, Timeline: "a", Ready: true}
		status, err := clusterstatus.New([]client.NodeStatus{{Status: first}, {Status: other}})
		if err != nil {
			t.Fatal(err)
		}
		return status
	}

	status := statusWith(&pb.StatusResponse{Node: "n2", ClusterId: "c", Generation: 2, Timeline: "b", Ready: true})
	if findings := Examine(t.Context(), nil, status, nil); len(findings) != 1 || findings[0].Level != Broken || status.Problem() == nil {
		t.Errorf("got %v and %v", findings, status.Problem())
	}

	for name, other := range map[string]*pb.StatusResponse{
		"has joined":                 {ClusterId: "c", Generation: 2, Timeline: "a"},
		"was left out of a recovery": {ClusterId: "c", Generation: 1},
		"has a later restored copy":  {ClusterId: "c", Generation: 3, Timeline: "b"},
		"belongs to another cluster": {ClusterId: "d", Generation: 2, Timeline: "b"},
		"has not responded":          nil,
	} {
		if rivalry := statusWith(other).Rivalry(); rivalry != "" {
			t.Errorf("a node that %s: %s", name, rivalry)
		}
	}
}
