package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// membershipEvery is how often a node checks whether it was promoted or removed.
	membershipEvery = 250 * time.Millisecond
	// learnerReportEvery is how often a learner logs why it does not vote yet.
	learnerReportEvery = 10 * time.Second
	// removedGrace is how long a removed node keeps serving the member list to clients.
	removedGrace = client.RefreshInterval + time.Second
)

// Join makes the node in cfg a learner of the cluster that has a member at one of the given gRPC addresses. Call Start
// afterwards. Join does nothing if the data directory has a log, unless cfg.Replaces is the node's own id: then the
// cluster removes the old member, and only then is the old data moved to a subdirectory. A node that replaces another
// id removes that member once it votes, even after a restart. Join changes nothing if the cluster refuses.
func Join(ctx context.Context, cfg Config, members []string) error {
	id := cfg.Cluster.NodeID
	path := cfg.Cluster.DataDir
	switch dir, err := datadir.Open(path, id); {
	case err == nil:
		self := dir.Identity()
		if err := dir.Close(); err != nil {
			return err
		}
		switch {
		case !self.Bootstrapped || cfg.Replaces == id:
		case cfg.Replaces == "" || cfg.Replaces == self.Replaces:
			return nil
		default:
			return fmt.Errorf("node %q has already joined with %s: start it with 'concordat server', and run '%s'", id, path, shell.Command("concordat cluster remove", cfg.Replaces))
		}
	case cfg.Replaces != id || !errors.Is(err, datadir.ErrReplace):
		return err
	}
	c, err := cfg.client(members)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	cfg.Logger.Info("joining the cluster", "node", id, "through", members)
	return datadir.Reset(path, func(string) (datadir.Identity, error) {
		resp, err := c.AddMember(ctx, &pb.AddMemberRequest{
			Node: id, RaftAddress: cfg.Cluster.RaftAddress(), Replaces: cfg.Replaces, RequestId: datadir.RandomID(), MaxClusterVersion: fsm.MaxVersion,
		})
		switch {
		case err == nil:
		case rpc.ReasonOf(err) == rpc.ReasonIDReused:
			err = fmt.Errorf("node %q is already a member, but %s does not have its data; %w", id, path, datadir.ErrReplace)
		case rpc.FromError(err).Retryable():
			err = fmt.Errorf("%w; joining needs the gRPC address (--listen) of a member, and a quorum; "+
				"if a majority of the nodes is lost for good, see 'concordat cluster recover --help'", err)
		}
		return datadir.Identity{
			ID: id, Joined: resp.GetJoined(), ClusterID: resp.GetClusterId(), Timeline: resp.GetTimeline(), Replaces: cfg.Replaces, Revoked: resp.GetRevoked(),
		}, err
	})
}

// client returns a client that calls as this node.
func (c Config) client(nodes []string) (*client.Client, error) {
	return client.New(nodes, append(slices.Clip(c.Dial), rpc.WithCredentials(c.Credentials))...)
}

// followMembership completes this node's join, and makes Run return after its removal or if it must join.
func (n *Node) followMembership(ctx context.Context) {
	joining := n.replica.Status().Joined > 0
	reported := time.Now()
	for ; !n.replica.IsRemoved(); retry.Sleep(ctx, membershipEvery) {
		if ctx.Err() != nil {
			return
		}
		if err := n.replica.MustJoin(); err != nil {
			n.requestExit(err)
			return
		}
		if !joining {
			continue
		}
		err := n.completeJoin(ctx)
		if joining = err != nil; joining && time.Since(reported) > learnerReportEvery {
			reported = time.Now()
			n.log.Warn("still joining", "reason", err)
		}
	}
	n.log.Warn("this node was removed from the cluster and exits", "node", n.cfg.Cluster.NodeID, "in", removedGrace)
	retry.Sleep(ctx, removedGrace)
	n.requestExit(nil)
}

// completeJoin returns an error until this node votes and has removed the member that it replaces.
func (n *Node) completeJoin(ctx context.Context) error {
	st := n.replica.Status()
	switch {
	case st.LeaderID == "":
		return fmt.Errorf("no leader contacts this node: check that the cluster has one, and that it can reach %s; if that address has changed, list all members in --peers", n.cfg.Cluster.RaftAddress())
	case !st.Voter:
		return fmt.Errorf("this node is a learner and has received the log up to index %d", st.LastIndex)
	case st.Replaces != "":
		c, err := n.cfg.client([]string{n.cfg.Cluster.RPCAddress}) // through the API, so that it is audited
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		if _, err := c.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: st.Replaces, JoinedBefore: st.Joined}); err != nil {
			retry.Sleep(ctx, time.Second)
			return fmt.Errorf("remove %s: %w", st.Replaces, err)
		}
	}
	n.log.Info("this node is a voting member", "node", st.NodeID)
	return nil
}
