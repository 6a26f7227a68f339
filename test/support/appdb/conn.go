package appdb

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Conn is the resource manager of one agent. Like a pool of connections, it stays with a running instance when its
// address begins to lead to another one. It is safe for concurrent use.
type Conn struct {
	participant string

	mu       sync.Mutex // guards the fields below; it is taken before that of a Server
	address  []*Server  // what new connections reach
	server   *Server    // of the open connection, or nil
	instance string     // of the open connection
	target   string     // the instance that the agent must use; "" allows any
	required uint64     // the watermark without which no evidence is deleted
}

var _ agent.FailoverDatabase = (*Conn)(nil)

// Connect returns a resource manager whose address leads to one or more servers, as a DSN with several hosts does.
func Connect(address ...*Server) *Conn { return &Conn{participant: address[0].name, address: address} }

// Redirect changes where new connections lead.
func (c *Conn) Redirect(address ...*Server) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.address = address
}

var (
	errUnreachable = participant.Transient(errors.New("the address leads to no running server, or not to the instance that the cluster uses"))
	errBehind      = participant.Transient(errors.New("the server's watermark is behind the cluster's"))
)

// query runs f as one transaction, with the locks of c and of the server. It reconnects if necessary.
func query[T any](c *Conn, f func(*Server) (T, error)) (none T, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for i, s := range append([]*Server{c.server}, c.address...) {
		if s == nil {
			continue
		}
		s.mu.Lock()
		closedByRestart := i == 0 && s.instance != c.instance
		if !s.stopped && !closedByRestart && (c.target == "" || c.target == s.instance) {
			defer s.mu.Unlock()
			c.server = s
			c.instance = s.instance
			return f(s)
		}
		s.mu.Unlock()
	}
	return none, errUnreachable
}

// exec is query without a result.
func exec(c *Conn, f func(*Server) error) error {
	_, err := query(c, func(s *Server) (struct{}, error) { return struct{}{}, f(s) })
	return err
}

// Name implements resource.Manager.
func (c *Conn) Name() string { return c.participant }

// Identity implements resource.Manager.
func (c *Conn) Identity(context.Context) (resource.Identity, error) {
	return query(c, func(s *Server) (resource.Identity, error) {
		return resource.Identity{Kind: "postgres", Incarnation: s.name, Binding: s.binding}, nil
	})
}

// Bind implements resource.Manager.
func (c *Conn) Bind(_ context.Context, b resource.Binding) error {
	return exec(c, func(s *Server) error {
		raised, err := s.binding.Raise(b)
		if err == nil {
			s.write(func(d *data) { d.binding = raised })
		}
		return err
	})
}

// Diagnose finds nothing.
func (c *Conn) Diagnose(context.Context) ([]*pb.Finding, error) { return nil, nil }

// Use implements agent.FailoverDatabase.
func (c *Conn) Use(instance string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.target = instance
}

// RequireWatermark implements agent.FailoverDatabase.
func (c *Conn) RequireWatermark(watermark uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.required = max(c.required, watermark)
}

// ListInstances implements agent.FailoverDatabase. Every running server can write.
func (c *Conn) ListInstances(_ context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	resp := &pb.ListInstancesResponse{}
	add := func(s *Server) error {
		if row := s.admission; !s.stopped {
			found := &pb.Instance{Name: s.instance, Admitted: s.admitted(), Epoch: row.Epoch, Watermark: row.Watermark, WatermarkMs: row.WatermarkMS, Stamp: s.stamp}
			resp.Instances = append(resp.Instances, found)
		}
		return nil
	}
	if !req.GetReconnect() {
		return resp, exec(c, add)
	}

	c.mu.Lock()
	address := slices.Clone(c.address)
	c.mu.Unlock()
	for _, s := range address {
		unlock := s.lock()
		_ = add(s)
		unlock()
	}
	return resp, nil
}

// Admit implements agent.FailoverDatabase.
func (c *Conn) Admit(_ context.Context, a agent.Admission) error {
	return exec(c, func(s *Server) error {
		row := s.admission
		if a.Instance != s.instance || a.Epoch < row.Epoch || row.Watermark < a.From {
			return agent.ErrAdmission
		}
		binding, err := s.binding.Raise(a.Binding)
		if err != nil {
			return err
		}

		if late := a.Epoch == row.Epoch && a.Watermark <= row.Watermark; late {
			a.Watermark = row.Watermark
			a.WatermarkMS = row.WatermarkMS
		}
		a.UncheckedBelow = max(a.UncheckedBelow, row.UncheckedBelow)
		s.write(func(d *data) { d.binding, d.admission = binding, a })
		return nil
	})
}
