package appdb

import (
	"context"
	"strconv"

	"github.com/concordat-tx/concordat/participant/agent"
)

// WriteStamp implements agent.FailoverDatabase.
func (c *Conn) WriteStamp(_ context.Context, stamp string) error {
	return exec(c, func(s *Server) error {
		if !s.admitted() {
			return agent.ErrStamp
		}
		s.write(func(d *data) { d.stamp = stamp })
		return nil
	})
}

// ClearStamp implements agent.FailoverDatabase.
func (c *Conn) ClearStamp(_ context.Context, stamp string) error {
	return exec(c, func(s *Server) error {
		if !s.admitted() || s.stamp != stamp {
			return agent.ErrStamp
		}
		s.write(func(d *data) { d.stamp = "" })
		return nil
	})
}

// LogPosition implements agent.FailoverDatabase. A position is the number of writes.
func (c *Conn) LogPosition(context.Context) (string, error) {
	return query(c, func(s *Server) (string, error) { return strconv.Itoa(len(s.log)), nil })
}

// Stamp returns the stamp in the participant's row, or "".
func (s *Server) Stamp() string {
	defer s.lock()()
	return s.stamp
}

// RecoverTo returns a running physical copy that ends at a result of LogPosition.
func (s *Server) RecoverTo(position string) *Server {
	writes, err := strconv.Atoi(position)
	if err != nil {
		panic(err)
	}

	defer s.lock()()
	c := &Server{name: s.name, dataName: s.dataName, counters: s.counters}
	c.startFrom(s.log[:writes])
	return c
}
