package dbwatch

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/replica"
)

// The record of a database can change between the steps of a round, for example when an operator accepts new data. What the
// round has seen of one instance must then neither admit another nor raise its watermark (F1, F4).
func TestRecordThatChangesDuringARound(t *testing.T) {
	register := func(incarnation string, isDatabase bool) *fsmpb.Command {
		c := &fsmpb.RegisterParticipant{Name: "bank", Endpoints: []string{"bank:1"}, Kind: "postgres", Incarnation: incarnation, Database: isDatabase, Accept: true}
		return &fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: c}}
	}
	startEpoch := func(epoch uint32, instance string) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_StartEpoch{StartEpoch: &fsmpb.StartEpoch{Participant: "bank", Epoch: epoch, Instance: instance}}}
	}
	admit := func(epoch uint32) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_Admit{Admit: &fsmpb.Admit{Participant: "bank", Epoch: epoch}}}
	}

	for name, c := range map[string]struct {
		changes        []*fsmpb.Command
		checks, writes bool
	}{
		"no change":                     {checks: true, writes: true},
		"an epoch that is not admitted": {changes: []*fsmpb.Command{startEpoch(2, "seen")}, checks: true},
		"another instance":              {changes: []*fsmpb.Command{startEpoch(2, "other"), admit(2)}},
		"new data":                      {changes: []*fsmpb.Command{register("2", true)}},
		"no database":                   {changes: []*fsmpb.Command{register("2", false)}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, won := replica.Lead(t)
				for _, command := range append([]*fsmpb.Command{register("1", true), startEpoch(1, "seen"), admit(1)}, c.changes...) {
					replica.Apply(t, r, command)
				}

				called := false
				dial := func(string, auth.Identity) (*rpc.Conn, error) {
					called = true
					return nil, errors.New("dial failed")
				}
				state, _ := replicated.New(t.Context(), r, won, fsm.Attempt{})
				clients := participants.New(participants.Deps{State: state, Dial: dial, Metrics: metrics.New(prometheus.NewRegistry())})
				clients.Close() // so that they do not probe
				w := New(Deps{State: state, Clients: clients, Log: hclog.NewNullLogger()}).watcherOf("bank")
				found := &sighting{Instance: &pb.Instance{Name: "seen"}, agents: []string{"bank:1"}}

				if epoch, err := w.check(t.Context(), found); (err == nil) != c.checks {
					t.Errorf("the check returns epoch %d, %v", epoch, err)
				}
				if err := w.raiseWatermark(t.Context(), found); called != c.writes || err == nil {
					t.Errorf("the agent is called about the watermark: %t, %v", called, err)
				}
			})
		})
	}
}

// The instance is admitted according to the result in the log, so a check that cannot log its result must fail (F3).
func TestCheckThatIsNotLoggedFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, won := replica.Lead(t)
		replica.Register(t, r, &fsmpb.RegisterParticipant{Name: "bank", Endpoints: []string{"bank:1"}, Kind: "postgres", Incarnation: "1", Database: true})
		replica.Apply(t, r, &fsmpb.Command{Kind: &fsmpb.Command_StartEpoch{StartEpoch: &fsmpb.StartEpoch{Participant: "bank", Epoch: 1, Instance: "seen"}}})
		replica.Apply(t, r, &fsmpb.Command{Kind: &fsmpb.Command_RecordCheck{RecordCheck: &fsmpb.RecordCheck{Participant: "bank", Epoch: 1, Incomplete: true}}})

		state, _ := replicated.New(t.Context(), r, won, fsm.Attempt{})
		clients := participants.New(participants.Deps{State: state, Metrics: metrics.New(prometheus.NewRegistry())})
		clients.Close() // so that they do not probe
		w := New(Deps{State: state, Clients: clients, Log: hclog.NewNullLogger()}).watcherOf("bank")

		if err := r.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := w.checkAndAdmit(t.Context(), &sighting{Instance: &pb.Instance{Name: "seen"}}, false); err == nil || w.client.Blocked() {
			t.Errorf("got %v; the participant is blocked: %t", err, w.client.Blocked())
		}
	})
}
