package security

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// hello is the part of the handshake between nodes that an attacker needs.
type hello struct {
	Node        string            `json:"node"`
	Incarnation string            `json:"incarnation"`
	Starts      datadir.Starts    `json:"starts"`
	MaxVersion  uint32            `json:"max_version"`
	Known       datadir.Peer      `json:"known"`
	Refusal     map[string]string `json:"refusal,omitempty"`
}

func (h hello) write(w io.Writer) error {
	h.MaxVersion = 1000
	body := must(json.Marshal(h))
	_, err := w.Write(append(binary.BigEndian.AppendUint16([]byte("CCDR\x01"), uint16(len(body))), body...))
	return err
}

// greet performs the handshake. It also returns the node's hello if that is a refusal.
func (a attacker) greet(ctx context.Context, address string, own hello) (conn net.Conn, theirs hello, err error) {
	if conn, err = a.dial(ctx, address); err == nil {
		err = own.write(conn)
	}
	if err == nil {
		_, err = io.CopyN(io.Discard, conn, 7)
	}
	if err == nil {
		err = json.NewDecoder(conn).Decode(&theirs)
	}
	if err != nil || theirs.Refusal != nil {
		return nil, theirs, fmt.Errorf("handshake: %v %v", err, theirs.Refusal)
	}
	return conn, theirs, hello{}.write(conn)
}

func inventedHello(node string) hello {
	return hello{Node: node, Incarnation: "0", Starts: datadir.Starts{}.Next()}
}

// oneConn is a raft.StreamLayer that dials an established connection.
type oneConn struct {
	net.Listener
	conn net.Conn
}

func (l oneConn) Dial(raft.ServerAddress, time.Duration) (net.Conn, error) { return l.conn, nil }

// poseAs returns a transport to the victim, which takes it for that of node.
func (a attacker) poseAs(ctx context.Context, victim, node *localcluster.Node) (*raft.NetworkTransport, error) {
	// The refusal of an invented hello contains what the victim knows about the real node.
	conn, theirs, err := a.greet(ctx, victim.Raft, inventedHello(node.ID))
	if k := theirs.Known; theirs.Refusal != nil {
		conn, _, err = a.greet(ctx, victim.Raft, hello{Node: node.ID, Incarnation: k.Incarnation, Starts: datadir.Starts{Count: k.Start, IDs: []string{k.StartID}}})
	}
	if err != nil {
		return nil, err
	}
	return raft.NewNetworkTransport(oneConn{must(net.Listen("tcp", "127.0.0.1:0")), conn}, 1, cluster.Patience, io.Discard), nil
}

// eraseLog poses as the node leader and overwrites the victim's log after the last entry of kept with
// empty entries of a higher term.
func (a attacker) eraseLog(ctx context.Context, victim, leader *localcluster.Node, kept *pb.StatusResponse) error {
	transport, err := a.poseAs(ctx, victim, leader)
	if err != nil {
		return err
	}
	defer transport.Close()
	req := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.ID), Addr: []byte(leader.Raft)},
		Term:      1000, PrevLogEntry: kept.GetLastIndex(), PrevLogTerm: kept.GetTerm(),
	}
	for i := range uint64(200) {
		req.Entries = append(req.Entries, &raft.Log{Index: req.PrevLogEntry + 1 + i, Term: req.Term, Type: raft.LogNoop})
	}
	var resp raft.AppendEntriesResponse
	if err := transport.AppendEntries("", "", req, &resp); err != nil || !resp.Success {
		return fmt.Errorf("AppendEntries: %+v, %v", resp, err)
	}
	return nil
}

// An attacker at the Raft ports erases a committed transaction from a majority.
func TestEraseTheLog(t *testing.T) {
	onBothTargets(t, 3, func(t *testing.T, c target) {
		before := must(c.Client.Status(c.ctx(), c.MustLead().RPC))
		id := c.commit().GetId()
		c.CatchUp()
		for _, p := range c.Processes() {
			c.Kill(p)
		}
		victims := c.Nodes[1:]
		for _, n := range victims { // one at a time, so that no election interferes
			c.startAlone(n)
			c.attack("erase the log", func(a attacker) error { return a.eraseLog(c.ctx(), n, c.Nodes[0], before) }, auth.Admin, auth.Node.Named("n9"))
			c.Kill(n.Process)
		}
		for _, n := range victims {
			c.Restart(n.Process)
		}
		eventually.True(t, "the transaction is lost with --insecure, and only then", func() bool {
			conn := c.as(auth.Admin).grpc(t, c.MustLead().RPC)
			_, err := pb.NewCoordinatorClient(conn).Get(c.ctx(), &pb.GetRequest{Id: id})
			return c.insecure && rpc.ReasonOf(err) == rpc.ReasonNotFound || !c.insecure && err == nil
		})
	})
}

// An attacker poses as a candidate with a high term and a long log. The leader steps down and votes for it.
func forgeVoteRequest(t *testing.T, c target) {
	const term = 1000
	victim := c.MustLead()
	candidate := c.Nodes[(slices.Index(c.Nodes, victim)+1)%len(c.Nodes)]
	c.attack("request a vote", func(a attacker) error {
		transport, err := a.poseAs(c.ctx(), victim, candidate)
		if err != nil {
			return err
		}
		defer transport.Close()
		req := &raft.RequestVoteRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(candidate.ID), Addr: []byte(candidate.ID)},
			Term:      term, LastLogTerm: term - 1, LeadershipTransfer: true,
		}
		var resp raft.RequestVoteResponse
		if err := transport.RequestVote("", "", req, &resp); err != nil || !resp.Granted {
			return fmt.Errorf("RequestVote: %+v, %v", resp, err)
		}
		return nil
	}, auth.Admin, auth.Node.Named("n9"))
	if got := must(c.Client.Status(c.ctx(), victim.RPC)).GetTerm(); (got >= term) != c.insecure {
		t.Errorf("the victim is in term %d", got)
	}
}

// startAlone starts n and waits until it serves.
func (c target) startAlone(n *localcluster.Node) {
	c.Restart(n.Process)
	eventually.True(c.T, n.ID+" serves", func() bool {
		_, err := c.Client.Status(c.ctx(), n.RPC)
		return err == nil
	})
}

// An attacker claims the id of a node before its first start, so that the real node would be refused.
func TestClaimANodeID(t *testing.T) {
	inBothModes(t, func(t *testing.T, cfg localcluster.Config) {
		c := target{cluster.Plan(t, cfg), cfg.Insecure}
		c.startAlone(c.Nodes[1])
		if _, theirs, _ := c.as(auth.Node.Named("n1")).greet(c.ctx(), c.Nodes[1].Raft, inventedHello("n1")); theirs.Refusal["code"] != "WAITING" {
			t.Errorf("a node without a cluster answers %+v", theirs)
		}
		c.Restart(c.Nodes[0].Process)
		c.Restart(c.Nodes[2].Process)
		must(c.Client.Bootstrap(c.ctx()))
	})
}
