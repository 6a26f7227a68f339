package client

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxKnownNodes limits the addresses that a client remembers. Clusters have 3 or 5 nodes.
	maxKnownNodes = 32
	// avoidUnreachable is how long an unreachable leader is not preferred. Its address may be reachable only from
	// the other nodes, which forward calls to it.
	avoidUnreachable = 5 * time.Second
)

// router tracks the known nodes and the leader.
type router struct {
	mu          sync.Mutex // guards the fields below
	cluster     string     // the rpc.ClusterValue of the nodes; empty until one has reported it
	nodes       []string
	listed      []string          // the nodes that were not discovered
	index       uint64            // applied index of the newest status
	addresses   map[string]string // by node id
	leader      string            // address; empty if not known
	leadership  leadership        // the latest that a status has named
	next        int
	unreachable map[string]time.Time
}

// leadership is the node that leads in a term.
type leadership struct {
	id   string
	term uint64
}

func newRouter(nodes []string) *router {
	return &router{nodes: slices.Clone(nodes), listed: nodes, addresses: map[string]string{}, unreachable: map[string]time.Time{}}
}

// reset replaces the cluster and the known nodes, and forgets the leader.
func (r *router) reset(cluster string, nodes []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.cluster = cluster
	r.nodes = slices.Clone(nodes)
	r.listed = nodes
	r.leader = ""
	r.index = 0
	r.leadership = leadership{}
	clear(r.addresses)
}

func (r *router) lastLeadership() leadership {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.leadership
}

func (r *router) clusterValue() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cluster
}

// pick returns the node to call: the leader if it is known, otherwise the current node of the rotation.
func (r *router) pick() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return cmp.Or(r.leader, r.nodes[r.next%len(r.nodes)])
}

// known returns every known node, the leader first.
func (r *router) known() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := slices.Clone(r.nodes)
	if i := slices.Index(all, r.leader); i > 0 {
		all = append([]string{r.leader}, slices.Delete(all, i, i+1)...)
	}
	return all
}

// failed records an error from addr. It reports whether the error named another node as the leader.
func (r *router) failed(addr string, e *rpc.Error) (redirected bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	hint := e.LeaderAddress
	if checkable := r.cluster != "" || slices.Contains(r.listed, hint); checkable && hint != addr && rpc.CheckAddress("leader", hint) == nil {
		r.skipLocked(addr) // if the hint is stale, do not return to addr
		r.add(hint)
		r.leader = hint
		return true
	}
	switch e.Reason {
	case rpc.ReasonUnreachable:
		r.unreachable[addr] = time.Now()
		r.skipLocked(addr)
	case rpc.ReasonConnectionLost, rpc.ReasonNotLeader, rpc.ReasonNoLeader, rpc.ReasonNotReady, rpc.ReasonShuttingDown,
		rpc.ReasonOutcomeUnknown, rpc.ReasonCancelled, rpc.ReasonInternal, rpc.ReasonUnimplemented:
		r.skipLocked(addr)
	}
	return false
}

// skipLocked is skip for callers that hold mu.
func (r *router) skipLocked(addr string) {
	if r.leader == addr {
		r.leader = ""
	}
	if r.nodes[r.next%len(r.nodes)] == addr {
		r.next++
	}
}

// add remembers a node's address. Caller holds mu.
func (r *router) add(addr string) {
	if !slices.Contains(r.nodes, addr) && len(r.nodes) < maxKnownNodes {
		r.nodes = append(r.nodes, addr)
	}
}

// prefer records addr as the leader unless it was recently unreachable. Caller holds mu.
func (r *router) prefer(addr string) {
	if at, ok := r.unreachable[addr]; !ok || time.Since(at) >= avoidUnreachable {
		delete(r.unreachable, addr)
		r.add(addr)
		r.leader = addr
	}
}

// setLeader records the node with the given id as the leader, if its address is known.
func (r *router) setLeader(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if addr, ok := r.addresses[id]; ok {
		r.prefer(addr)
	}
}

// update records the nodes and the leader from a status response. If the status comes from a different cluster or
// timeline than the first one did, update ignores it and returns false.
func (r *router) update(st *pb.StatusResponse) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cluster = cmp.Or(r.cluster, clusterValueOf(st)); r.cluster != clusterValueOf(st) {
		return false
	}
	if st.GetLeader() != "" && st.GetTerm() >= r.leadership.term {
		r.leadership = leadership{st.GetLeader(), st.GetTerm()}
	}
	hasLeader := rpc.CheckAddress("leader", st.GetLeaderRpcAddress()) == nil
	if hasLeader && st.GetAppliedIndex() >= r.index {
		r.dropFormerMembers(st)
	}
	for _, n := range st.GetNodes() {
		if rpc.CheckAddress("node", n.GetRpcAddress()) == nil && len(r.addresses) < maxKnownNodes {
			r.addresses[n.GetId()] = n.GetRpcAddress()
			r.add(n.GetRpcAddress())
		}
	}
	if hasLeader {
		r.prefer(st.GetLeaderRpcAddress())
	}
	return true
}

// dropFormerMembers forgets the nodes that have left or moved. A listed address may be another name of a member,
// so it stays unless the cluster reports it. Caller holds mu.
func (r *router) dropFormerMembers(st *pb.StatusResponse) {
	r.index = st.GetAppliedIndex()
	clear(r.addresses)
	r.nodes = slices.DeleteFunc(r.nodes, func(addr string) bool {
		member := slices.ContainsFunc(st.GetNodes(), func(n *pb.NodeInfo) bool { return n.GetRpcAddress() == addr })
		return !member && (!slices.Contains(r.listed, addr) || slices.Contains(st.GetFormerAddresses(), addr))
	})
	if len(r.nodes) == 0 {
		r.add(st.GetLeaderRpcAddress())
	}
}

// idAt returns the id of the member that advertises addr, or "".
func (r *router) idAt(addr string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, advertised := range r.addresses {
		if advertised == addr {
			return id
		}
	}
	return ""
}

// skip makes pick move on from addr, even if addr is the leader.
func (r *router) skip(addr string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.skipLocked(addr)
}
