package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
	"github.com/concordat-tx/concordat/internal/shell"
)

// A node cannot tell its first start from the loss of its disk. If empty nodes created a cluster by themselves, two lost disks
// would produce a second cluster that knows nothing of the committed transactions. So a node with an empty data directory
// waits, and only Bootstrap creates a cluster (ADR 0027). It takes effect with one write at the first of the peers: a cluster
// id, and the incarnation of every initial member. Each other member fetches these from any peer that has them.

const (
	// askInterval is how often a waiting node asks its peers whether they belong to a cluster.
	askInterval = time.Second
	// claimLifetime is how long a claim remains valid. The members of a running cluster renew it about every second.
	claimLifetime = 15 * time.Second
)

var (
	// ErrMustJoin means that the data directory is empty and Config.Peers already form a cluster without this node.
	// Open or MustJoin returns it together with the *RefusedError of a member.
	ErrMustJoin = errors.New("the node must join its cluster")
	// ErrBootstrapRefused means that Bootstrap has changed nothing, and that waiting does not help.
	ErrBootstrapRefused = errors.New("no cluster was created")
)

// NotFirstError means that Bootstrap must be called on another node: the peer with the lowest id. Concurrent calls
// on several nodes thus create one cluster.
type NotFirstError struct{ ID, RPCAddress string }

func (e *NotFirstError) Error() string {
	return fmt.Sprintf("node %s creates the cluster, and this command must reach it at %s", e.ID, e.RPCAddress)
}

// waitState is the state of a node with an empty data directory.
type waitState struct {
	asking   chan struct{}          // held from asking the peers until their answers have been acted on
	called   chan struct{}          // holds at most one request to ask now
	advice   atomic.Pointer[string] // see Waiting
	mustJoin atomic.Pointer[error]
	claim    atomic.Pointer[claim] // the latest
}

// claim records a call from a peer that knows this node as a member, but with a different data directory. If
// Config.Peers names no member, this is the only way for the node to learn of its cluster. The caller is not trusted,
// so a claim does not stop the node.
type claim struct {
	by *transport.RefusedError
	at time.Time
}

// claimed returns the advice for a recent claim, or "".
func (r *Replica) claimed() string {
	c := r.wait.claim.Load()
	if c == nil || time.Since(c.at) > claimLifetime {
		return ""
	}
	return fmt.Sprintf("%s; restart the node with the data directory that it used last, if that is intact; otherwise stop it, and run "+
		"'%s %s' with its flags", c.by.Message, shell.Command("concordat cluster replace", r.cfg.NodeID), shell.Quote(c.by.RPCAddress))
}

// Waiting says what a node with an empty data directory waits for. It returns "" if the node belongs to a cluster.
func (r *Replica) Waiting() string {
	if advice := r.wait.advice.Load(); advice != nil && r.dir.Identity().Waits() {
		return *advice
	}
	return ""
}

// MustJoin returns ErrMustJoin once a waiting node has found a cluster that it can join. The caller should then
// close the replica.
func (r *Replica) MustJoin() error {
	if err := r.wait.mustJoin.Load(); err != nil {
		return *err
	}
	return nil
}

// Bootstrap creates a cluster of Config.Peers, if all of them wait and list the same peers. The peers must include
// nodes. If this node belongs to a cluster already, Bootstrap changes nothing.
//
// It returns nil once all members have entered the cluster. Every error except ErrBootstrapRefused can be retried.
// After a *NotFirstError, retry on the node that the error names.
func (r *Replica) Bootstrap(nodes []string) error {
	if err := r.create(nodes); err != nil {
		return err
	}
	members := r.members()
	id := r.dir.Identity().ClusterID
	for _, node := range nodes {
		if _, ok := find(members, node); !ok {
			return fmt.Errorf("%w: node %s belongs to cluster %s, and %s is not a member of it", ErrBootstrapRefused, r.cfg.NodeID, id, node)
		}
	}
	for i, err := range r.probeEach(members) {
		if err != nil {
			return fmt.Errorf("node %s belongs to cluster %s, which lacks node %s: start that node, and follow its advice if it exits: %w", r.cfg.NodeID, id, members[i].ID, err)
		}
	}
	return nil
}

// create makes a waiting node the first member of a new cluster.
func (r *Replica) create(nodes []string) error {
	r.wait.asking <- struct{}{}
	defer func() { <-r.wait.asking }()
	if !r.dir.Identity().Waits() {
		return nil
	}
	answers := r.askPeers()
	if entered, err := r.enterIfNamed(answers); entered {
		return err
	}
	if err := r.checkBootstrap(nodes, answers); err != nil {
		return err
	}
	members := []datadir.InitialMember{{ID: r.cfg.NodeID, Address: r.cfg.RaftAddress(), Incarnation: r.dir.Identity().Incarnation}}
	for _, a := range answers {
		if a.ID < r.cfg.NodeID {
			return &NotFirstError{a.ID, a.Refusal.RPCAddress}
		}
		members = append(members, datadir.InitialMember{ID: a.ID, Address: a.Address, Incarnation: a.Incarnation})
	}
	return r.enter(datadir.RandomID(), members)
}

// checkBootstrap returns an error if the cluster must not be created. A permanent error takes precedence over a temporary one.
func (r *Replica) checkBootstrap(nodes []string, answers []answer) (silent error) {
	self := r.cfg.NodeID
	own := r.cfg.peerIDs()
	if len(own) == 0 {
		return fmt.Errorf("%w: node %s has no --peers", ErrBootstrapRefused, self)
	}
	if claimed := r.claimed(); claimed != "" {
		return fmt.Errorf("%w: %s", ErrBootstrapRefused, claimed)
	}
	for _, node := range nodes {
		if !slices.Contains(own, node) {
			return fmt.Errorf("%w: the --peers of node %s lack %s: start all nodes with the same --peers", ErrBootstrapRefused, self, node)
		}
	}
	for _, a := range answers {
		switch {
		case errors.As(a.err, new(*transport.RefusedError)):
			return fmt.Errorf("%w: %w", ErrBootstrapRefused, a.err)
		case a.err != nil:
			silent = cmp.Or(silent, fmt.Errorf("no cluster was created: all peers must run, and node %s gets no answer from %s: %w", self, a.ID, a.err))
		case a.ClusterID != "":
			return fmt.Errorf("%w: node %s belongs to cluster %s already: see 'concordat cluster status'", ErrBootstrapRefused, a.ID, a.ClusterID)
		case a.Refusal.Code != transport.Waiting:
			return fmt.Errorf("%w: %w", ErrBootstrapRefused, a.Refusal)
		case !slices.Equal(a.Peers, own):
			return fmt.Errorf("%w: the --peers of node %s are [%s], those of %s are [%s]: start all nodes with the same --peers",
				ErrBootstrapRefused, self, strings.Join(own, ","), a.ID, strings.Join(a.Peers, ","))
		}
	}
	return silent
}

// answer is the result of asking a peer.
type answer struct {
	Peer
	transport.Answer
	err error
}

// askPeers asks the other nodes of Config.Peers concurrently. The result is sorted by id.
func (r *Replica) askPeers() []answer {
	ids := slices.DeleteFunc(r.cfg.peerIDs(), func(id string) bool { return id == r.cfg.NodeID })
	answers := make([]answer, len(ids))
	var asks sync.WaitGroup
	for i, id := range ids {
		asks.Go(func() {
			a, err := r.trans.Ask(id)
			answers[i] = answer{Peer{id, r.cfg.peerAddress(id)}, a, err}
		})
	}
	asks.Wait()
	return answers
}

// enterIfNamed makes this node an initial member if a peer reports a bootstrap that lists this node's incarnation. It
// does nothing while any peer objects to this node.
func (r *Replica) enterIfNamed(answers []answer) (entered bool, err error) {
	if r.objection(answers) != nil {
		return false, nil
	}
	self := r.dir.Identity()
	for _, a := range answers {
		if slices.ContainsFunc(a.InitialMembers, func(m datadir.InitialMember) bool { return m.ID == self.ID && m.Incarnation == self.Incarnation }) {
			return true, r.enter(a.ClusterID, a.InitialMembers)
		}
	}
	return false, nil
}

// enter makes this node an initial member of a cluster. A failure stops the node, which completes the remaining steps
// when it restarts.
func (r *Replica) enter(clusterID string, members []datadir.InitialMember) error {
	var servers []raft.Server
	for _, m := range members {
		servers = append(servers, Member{Peer: Peer{m.ID, m.Address}, Voter: true}.server())
	}
	err := r.dir.Update(func(i *datadir.Identity) { i.ClusterID, i.InitialMembers = clusterID, members })
	if err == nil {
		err = r.await(context.Background(), func() error {
			return r.raft.Load().BootstrapCluster(raft.Configuration{Servers: servers}).Error()
		})
	}
	if err == nil {
		err = r.dir.SetBootstrapped()
	}
	if err != nil {
		err = fmt.Errorf("bootstrap: %w", err)
		if !errors.Is(err, raft.ErrRaftShutdown) && !errors.Is(err, ErrAbandoned) {
			r.fail.report(err)
		}
		return err
	}
	r.cfg.Logger.Info("bootstrapped", "node", r.cfg.NodeID, "cluster", clusterID, "members", strings.Join(r.MemberNodes(), ","))
	trySend(r.wait.called, struct{}{}) // ends awaitCluster
	return nil
}

// objection returns an error if a peer will not accept this node as an initial member. The error is either ErrMustJoin
// or advises replacing the node.
func (r *Replica) objection(answers []answer) (first error) {
	for _, a := range answers {
		switch {
		case a.err != nil:
		case a.Refusal.Code == transport.Removed:
			return fmt.Errorf("%w: %w", ErrMustJoin, a.Refusal)
		case a.Refusal.Code == transport.OtherIncarnation:
			first = cmp.Or(first, fmt.Errorf("node %q must not run with %s: %w; %w", r.cfg.NodeID, r.cfg.DataDir, a.Refusal, datadir.ErrReplace))
		}
	}
	return first
}

// lookForCluster asks the peers of a waiting node once. It returns an error if the node cannot continue.
func (r *Replica) lookForCluster() error {
	r.wait.asking <- struct{}{}
	defer func() { <-r.wait.asking }()
	switch self := r.dir.Identity(); {
	case !self.Waits():
		return nil
	case self.ClusterID != "": // the previous process has crashed in enter
		return r.enter(self.ClusterID, self.InitialMembers)
	}
	answers := r.askPeers()
	if entered, err := r.enterIfNamed(answers); entered {
		return err
	}
	if err := r.objection(answers); err != nil {
		return err
	}
	if advice := r.advice(answers); advice != r.Waiting() {
		r.wait.advice.Store(&advice)
		r.cfg.Logger.Warn(advice)
	}
	return nil
}

func (r *Replica) advice(answers []answer) string {
	waits := fmt.Sprintf("node %s has an empty data directory and waits", r.cfg.NodeID)
	if claimed := r.claimed(); claimed != "" {
		return waits + ": " + claimed
	}
	if i := slices.IndexFunc(answers, func(a answer) bool { return a.ClusterID != "" }); i >= 0 {
		return fmt.Sprintf("%s for a leader of cluster %s, to which node %s belongs; it then joins", waits, answers[i].ClusterID, answers[i].ID)
	}
	const join = "restart it with --peers that list itself and a running member"
	switch {
	case len(r.cfg.Peers) == 0:
		return waits + "; it has no --peers to find its cluster: " + join
	case len(answers) > 0:
		return waits + ": if the cluster is new, run 'concordat cluster bootstrap' once; if it exists, start a member that is in this node's --peers, or " + join
	}
	return waits + ": if the cluster is new, run 'concordat cluster bootstrap' once; if it exists, " + join
}

// awaitCluster returns true once this node belongs to a cluster, or false if it must stop or join.
func (r *Replica) awaitCluster() bool {
	for r.dir.Identity().Waits() {
		select {
		case <-time.After(askInterval):
		case <-r.wait.called:
		case <-r.alive.Done():
			return false
		}
		switch err := r.lookForCluster(); {
		case errors.Is(err, ErrMustJoin):
			r.wait.mustJoin.Store(&err)
			return false
		case errors.Is(err, datadir.ErrReplace):
			r.fail.report(err)
			return false
		case err != nil:
			return false // see enter
		}
	}
	return true
}

// onCalled handles a call from a member while this node is waiting. lost is set if the member has recorded a different
// data directory for this node.
func (r *Replica) onCalled(lost *transport.RefusedError) {
	if lost != nil {
		r.wait.claim.Store(&claim{lost, time.Now()})
	}
	trySend(r.wait.called, struct{}{})
}
