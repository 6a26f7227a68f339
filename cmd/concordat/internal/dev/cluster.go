package dev

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// setUpCluster bootstraps the cluster if it is new, admits devClient, and removes the participants that do not run.
func (d *dev) setUpCluster(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if _, err := d.operator.Bootstrap(ctx); err != nil && rpc.ReasonOf(err) != rpc.ReasonConflictingState {
		return err
	}
	if _, err := d.issue(devClient); err != nil {
		return err
	}
	all := []string{"*"}
	if _, err := d.operator.SetGrant(ctx, &pb.Grant{Identity: devClient.String(), Participants: all, Read: all, AllIds: true}); err != nil {
		return err
	}
	registered, err := d.operator.ListParticipants(ctx)
	for _, p := range registered {
		switch {
		case err != nil, d.runs(p.GetName()), p.GetState() == fsm.ParticipantRemoved.String():
		case p.GetUnfinished() > 0:
			d.awaited = append(d.awaited, p.GetName())
			d.Log.Warn("transactions wait for a participant that does not run: name it again in the command line", "participant", p.GetName(), "transactions", p.GetUnfinished())
		default:
			_, err = d.operator.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: p.GetName()})
		}
	}
	if err != nil {
		return err
	}
	status, err := d.operator.Status(ctx, "")
	if err != nil {
		return err
	}
	d.clusterID = status.GetClusterId()
	return os.WriteFile(filepath.Join(d.Dir, clusterIDFile), []byte(d.clusterID), 0o600)
}

// maxSetups is how many databases dev sets up at a time. They may all be on one server, and each takes three connections.
const maxSetups = 8

// startAgents runs the participants inside the node, at its endpoint. It returns once applications can use them.
func (d *dev) startAgents(ctx context.Context, host *agent.Host, endpoint string) error {
	specs := map[string]agent.Spec{}
	checks, checking := errgroup.WithContext(ctx)
	checks.SetLimit(maxSetups)
	for _, n := range d.agents {
		n.KVDir = filepath.Join(d.Dir, "participants", n.Name)
		specs[n.Name] = devAgent{n}
		checks.Go(func() error { return d.checkData(checking, n) })
	}
	if err := checks.Wait(); err != nil {
		return err
	}

	host.Set(specs)
	opening, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	closed := func(a *pb.AgentStatus) bool { return a.GetIncarnation() == "" }
	if localcluster.Poll(opening, func() bool { return !slices.ContainsFunc(host.Status(), closed) }) != nil {
		return fmt.Errorf("not all agents have started: %v", host.Status())
	}

	for _, n := range d.agents {
		if err := d.register(ctx, n.Name, endpoint); err != nil {
			return fmt.Errorf("participant %s: %w", n.Name, err)
		}
	}
	return nil
}

// checkData opens the data of a participant once. The node would retry after any error, but a developer wants to see it.
func (d *dev) checkData(ctx context.Context, spec agentspec.Spec) error {
	if d.Command != nil { // nobody watches a CI job
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, startTimeout)
		defer cancel()
	}

	rm, err := d.openResource(ctx, spec)
	if err != nil && ctx.Err() == context.DeadlineExceeded {
		err = fmt.Errorf("its database is still unavailable after %s, so the command was not started: %v", startTimeout, err)
	}
	if err == nil {
		err = rm.Close()
	}
	if err != nil {
		return fmt.Errorf("participant %s: %w", spec.Name, err)
	}
	return nil
}

// register does what an operator would: it replaces the endpoint of the last start, and accepts the data as they are.
// It returns when the node reaches the participant and has admitted its database, so that applications can name branches.
func (d *dev) register(ctx context.Context, name, endpoint string) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	req := &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, AcceptIncarnation: true}
	var err error
	for range retry.Tries(ctx, 100*time.Millisecond, time.Second) { // the agent may be slow while the others start
		_, err = d.operator.AddParticipant(ctx, req)
		if reason := rpc.ReasonOf(err); reason != rpc.ReasonConnectionLost && reason != rpc.ReasonDeadline {
			break
		}
	}
	if err != nil {
		return err
	}

	err = localcluster.Poll(ctx, func() bool {
		// The database may have restarted, or have been replaced, while the node was stopped. The log does not show that yet.
		p, _ := registry.Find(ctx, d.operator, name)
		if p.GetDatabase() != nil {
			p, _ = registry.ChooseInstance(ctx, d.operator, name, "")
		}
		if registry.NotAdmitted(p) {
			p, _ = registry.AcceptLoss(ctx, d.operator, name, "")
		}
		return p.GetReachable()
	})
	if err != nil {
		return fmt.Errorf("the node could not reach the participant: %w", err)
	}
	return nil
}
