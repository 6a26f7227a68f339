package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/bench/baseline"
)

func none() []int { return nil }

// dialBaseline makes a client of a process of the baseline.
func (s *testbed) dialBaseline(address string) (baseline.Client, error) {
	client, err := baseline.Dial(address, connections)
	if err == nil {
		s.atEnd(client.Close)
	}
	return client, err
}

// startBaseline starts three reference systems: minimal two-phase commit, a Raft command and a gRPC call.
func startBaseline(ctx context.Context, s *testbed) ([]*system, error) {
	f, err := s.startBaselineNodes(ctx)
	if err != nil {
		return nil, err
	}
	call := func(method string) func(context.Context, int, uint64) error {
		return func(ctx context.Context, caller int, number uint64) error {
			return f.clients[f.leader].Call(ctx, method, caller/callersPerConnection, number)
		}
	}
	echo, err := s.dialBaseline(f.participants[0])
	if err != nil {
		return nil, err
	}
	return []*system{
		{name: "grpc", nodes: pids(f.others[0]), others: none, do: func(ctx context.Context, caller int, number uint64) error {
			return echo.Call(ctx, "Echo", caller/callersPerConnection, number)
		}},
		{name: "raft", nodes: pids(f.nodes...), others: none, findLeader: f.findLeader, do: call("Put")},
		{name: "baseline", nodes: pids(f.nodes...), others: pids(f.others...), findLeader: f.findLeader, do: call("Submit"),
			unfinished: func(ctx context.Context) (int, error) {
				state, err := f.clients[f.leader].State(ctx)
				return state.Unfinished, err
			}},
	}, nil
}

// baselineNodes are three nodes and two participants of the baseline.
type baselineNodes struct {
	nodes, others []*local.Process
	participants  []string // addresses
	clients       []baseline.Client
	leader        int
}

func (s *testbed) startBaselineNodes(ctx context.Context) (*baselineNodes, error) {
	free, err := freeAddresses(2*nodes + 2)
	if err != nil {
		return nil, err
	}
	f := &baselineNodes{participants: free[2*nodes:]}
	for i, address := range f.participants {
		p, err := s.startSelf(fmt.Sprintf("p%d", i+1), baseline.Role, "-listen", address)
		if err != nil {
			return nil, err
		}
		f.others = append(f.others, p)
	}
	var peers []string
	for i := range nodes {
		peers = append(peers, fmt.Sprintf("n%d=%s", i+1, free[i]))
	}
	for i := range nodes {
		name, listen := fmt.Sprintf("n%d", i+1), free[nodes+i]
		p, err := s.startSelf(name, baseline.Role, "-name", name, "-dir", s.dir+"/"+name, "-listen", listen,
			"-peers", strings.Join(peers, ","), "-participants", strings.Join(f.participants, ","))
		if err != nil {
			return nil, err
		}
		client, err := s.dialBaseline(listen)
		if err != nil {
			return nil, err
		}
		f.nodes, f.clients = append(f.nodes, p), append(f.clients, client)
	}
	return f, f.findLeader(ctx)
}

func (f *baselineNodes) findLeader(ctx context.Context) error {
	return until(ctx, "a node of the baseline leads", func(ctx context.Context) (bool, error) {
		var errs []error
		for i, c := range f.clients {
			state, err := c.State(ctx)
			if err == nil && state.Leader {
				f.leader = i
				return true, nil
			}
			errs = append(errs, err)
		}
		return false, errors.Join(errs...)
	})
}
