package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/bench/baseline"
)

// baselineNodes are three nodes and two participants of the baseline.
type baselineNodes struct {
	nodes, others []*localcluster.Process
	clients       []baseline.Client // by node
	echo          baseline.Client   // of the first participant
	leader        int
}

func (s *testbed) startBaseline(ctx context.Context) *baselineNodes {
	dial := func(address string) baseline.Client {
		c := must(baseline.Dial(address, connections))
		s.atEnd(c.Close)
		return c
	}
	self, free := must(os.Executable()), s.freeAddresses(2*nodes+2)
	participants := free[2*nodes:]
	f := &baselineNodes{}
	for i, address := range participants {
		f.others = append(f.others, s.start(fmt.Sprintf("p%d", i+1), self, baseline.Role, "-listen", address))
	}
	var peers []string
	for i := range nodes {
		peers = append(peers, fmt.Sprintf("n%d=%s", i+1, free[i]))
	}
	for i := range nodes {
		name, listen := fmt.Sprintf("n%d", i+1), free[nodes+i]
		f.nodes = append(f.nodes, s.start(name, self, baseline.Role, "-name", name, "-dir", s.dir+"/"+name, "-listen", listen,
			"-peers", strings.Join(peers, ","), "-participants", strings.Join(participants, ",")))
		f.clients = append(f.clients, dial(listen))
	}
	f.echo = dial(participants[0])
	f.findLeader(ctx)
	return f
}

// systems returns three reference systems: a gRPC call, a Raft command and minimal two-phase commit.
func (f *baselineNodes) systems() (echo, raft, twoPhase *system) {
	call := func(method string) func(context.Context, int, uint64) error {
		return func(ctx context.Context, caller int, number uint64) error {
			return f.clients[f.leader].Call(ctx, method, caller/callersPerConnection, number)
		}
	}
	echo = &system{name: "grpc", nodes: pids(f.others[0]), others: pids(), do: func(ctx context.Context, caller int, number uint64) error {
		return f.echo.Call(ctx, "Echo", caller/callersPerConnection, number)
	}}
	raft = &system{name: "raft", nodes: pids(f.nodes...), others: pids(), findLeader: f.findLeader, do: call("Put")}
	twoPhase = &system{name: "baseline", nodes: pids(f.nodes...), others: pids(f.others...), findLeader: f.findLeader, do: call("Submit")}
	twoPhase.unfinished = func(ctx context.Context) (int, error) {
		state, err := f.clients[f.leader].State(ctx)
		return state.Unfinished, err
	}
	return echo, raft, twoPhase
}

func (f *baselineNodes) findLeader(ctx context.Context) {
	f.leader = findLeader(ctx, "the baseline", func(ctx context.Context, node int) (bool, error) {
		state, err := f.clients[node].State(ctx)
		return state.Leader, err
	})
}
