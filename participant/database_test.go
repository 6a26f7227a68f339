package participant_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fakeDatabase is a counter that implements Database.
type fakeDatabase struct {
	*counter
	now, bound atomic.Pointer[string]
}

func (m *fakeDatabase) Census(context.Context) (*pb.CensusResponse, error) {
	return &pb.CensusResponse{Capacity: 7}, nil
}

func (m *fakeDatabase) Diagnose(context.Context) ([]*pb.Finding, error) {
	return []*pb.Finding{{Level: pb.Finding_FINE, Subject: "counts"}}, nil
}

func (m *fakeDatabase) Instance() (now, bound string) { return *m.now.Load(), *m.bound.Load() }

func (m *fakeDatabase) AcceptInstance(_ context.Context, instance string) error {
	if instance != *m.now.Load() {
		return participant.ErrInstance
	}
	m.bound.Store(&instance)
	return nil
}

// A changed instance raises an alert until an operator accepts exactly that instance.
func TestOtherInstanceIsAlertedUntilItIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		one, two := "one", "two"
		m := &fakeDatabase{}
		m.now.Store(&one)
		m.bound.Store(&one)
		f := newFixture(t, fakeCluster{newFakeNode(true)}, func(cfg *participant.Config, c *counter) {
			m.counter = c
			cfg.ResourceManager = m
		})
		alerted := func() []*pb.Alert {
			advance(time.Second)
			d, err := f.server.Describe(f.ctx(), nil)
			if err != nil || d.GetInstance() != *m.now.Load() || d.GetBoundInstance() != *m.bound.Load() {
				t.Errorf("described %v, %v", d, err)
			}
			return d.GetAlerts()
		}
		if list := alerted(); len(list) > 0 {
			t.Errorf("alerts %v", list)
		}
		m.now.Store(&two)
		list := alerted()
		if len(list) != 1 || list[0].GetName() != "instance" || len(list[0].GetTransactions()) > 0 || !strings.Contains(list[0].GetAction(), "accept-instance p") {
			t.Fatalf("alerts %v", list)
		}
		for _, wrong := range []string{"", "three", "one"} {
			_, err := f.server.AcceptInstance(f.ctx(), &pb.AcceptInstanceRequest{Instance: wrong})
			if rpc.ReasonOf(err) != rpc.ReasonInvalidArgument {
				t.Errorf("accepting %q: %v", wrong, err)
			}
		}
		r, err := f.server.AcceptInstance(f.ctx(), &pb.AcceptInstanceRequest{Instance: "two"})
		if err != nil || r.GetFormer() != "one" || !strings.Contains(f.log.String(), "operator=anonymous") {
			t.Errorf("accepted %v, %v", r, err)
		}
		if list := alerted(); len(list) > 0 {
			t.Errorf("alerts %v", list)
		}
		if c, err := f.server.Census(f.ctx(), nil); err != nil || c.GetCapacity() != 7 {
			t.Errorf("census %v, %v", c, err)
		}
		if d, err := f.server.Diagnose(f.ctx(), nil); err != nil || len(d.GetFindings()) != 1 {
			t.Errorf("diagnosis %v, %v", d, err)
		}
	})
}

func TestNoDatabase(t *testing.T) {
	f := newFixture(t, fakeCluster{newFakeNode(true)}, nil)
	_, census := f.server.Census(f.ctx(), nil)
	_, diagnosis := f.server.Diagnose(f.ctx(), nil)
	_, accept := f.server.AcceptInstance(f.ctx(), &pb.AcceptInstanceRequest{Instance: "x"})
	for _, err := range []error{census, diagnosis, accept} {
		if rpc.ReasonOf(err) != rpc.ReasonUnimplemented || !strings.Contains(err.Error(), "does not use a database") {
			t.Errorf("%v", err)
		}
	}
}
