package dbwatch

import (
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// What the row of a server says about it, while the log has epoch 2 of the instance data/2 (F3, S7).
func TestWhatASightingShows(t *testing.T) {
	d := &fsm.Database{Instance: "data/2", Epoch: 2, AdmittedEpoch: 2, Watermark: 10}
	for name, c := range map[string]struct {
		row  *pb.Instance
		want string
	}{
		"the current server":            {&pb.Instance{Name: "data/2", Admitted: true, Epoch: 2, Watermark: 10}, ""},
		"the same while it has a stamp": {&pb.Instance{Name: "data/2", Admitted: true, Epoch: 2, Watermark: 10, Stamp: "s"}, ""},
		"a promoted standby":            {&pb.Instance{Name: "data/3", Epoch: 2}, ""},
		"a standby of an earlier epoch": {&pb.Instance{Name: "data/3", Epoch: 1}, ""},
		"a later primary with a stamp":  {&pb.Instance{Name: "data/3", Admitted: true, Epoch: 2, Stamp: "s"}, ""},
		"a former primary":              {&pb.Instance{Name: "data/1", Admitted: true, Epoch: 1}, "left behind"},
		"a restored dump":               {&pb.Instance{Name: "dump/1", Epoch: 2}, "logical copy"},
		"a recovered server":            {&pb.Instance{Name: "data/3", Epoch: 2, Stamp: "s"}, "at a restore point"},
	} {
		s := &sighting{Instance: c.row}
		for what, got := range map[string]bool{"left behind": s.leftBehind(d), "logical copy": s.isLogicalCopy(d), "at a restore point": s.mayBeAtPoint(d)} {
			if got != (what == c.want) {
				t.Errorf("%s: %s is %t", name, what, got)
			}
		}
	}
}

// An operator's acceptance applies to the server that it names, and to an unnamed one only if there is no choice.
func TestServerThatAnOperatorMeans(t *testing.T) {
	admitted := &fsm.Database{Instance: "a", Epoch: 1, AdmittedEpoch: 1}
	waiting := &fsm.Database{Instance: "a", Epoch: 2, AdmittedEpoch: 1}
	for _, c := range []struct {
		reached     []string
		database    *fsm.Database
		named, want string
	}{
		{nil, admitted, "", ""},
		{[]string{"b"}, admitted, "", "b"},
		{[]string{"b"}, admitted, "c", ""},
		{[]string{"a", "b"}, admitted, "b", "b"},
		{[]string{"a", "b"}, admitted, "", ""},
		{[]string{"a", "b"}, waiting, "", "a"},
		{[]string{"b", "c"}, waiting, "", ""},
	} {
		s := survey{sightings: map[string]*sighting{}}
		for _, name := range c.reached {
			s.sightings[name] = &sighting{Instance: &pb.Instance{Name: name}}
		}
		if got, err := s.named("bank", c.named, c.database); got != s.sightings[c.want] || (err == nil) != (c.want != "") {
			t.Errorf("%+v: got %v, %v", c, got, err)
		}
	}
}

// F3. No agent reaches the current instance any more. The witness is an agent that used to.
func TestServersThatAreNotChosen(t *testing.T) {
	d := &fsm.Database{Instance: "data/2", Epoch: 2, AdmittedEpoch: 2}
	seen := func(name string, agents ...string) *sighting {
		return &sighting{Instance: &pb.Instance{Name: name}, agents: agents}
	}
	former := seen("data/1", "witness", "other")
	former.Admitted = true

	for name, c := range map[string]struct {
		sightings []*sighting
		waited    time.Duration
	}{
		"one of two writable servers":   {[]*sighting{seen("data/3", "witness", "other"), seen("data/4", "third")}, time.Hour},
		"a logical copy":                {[]*sighting{seen("dump/1", "witness", "other")}, time.Hour},
		"a former primary":              {[]*sighting{former}, time.Hour},
		"a minority without a witness":  {[]*sighting{seen("data/3", "other")}, time.Hour},
		"a minority before others come": {[]*sighting{seen("data/3", "witness")}, time.Second},
	} {
		state := &replicated.State{Start: time.Now().Add(-2 * time.Hour)}
		w := &watcher{Deps: &Deps{State: state}, witnesses: []string{"witness"}, minoritySince: state.Now() - c.waited}
		s := survey{sightings: map[string]*sighting{}, voters: 3}
		for _, found := range c.sightings {
			s.sightings[found.GetName()] = found
		}
		if chosen := w.choose(t.Context(), d, s); chosen != nil {
			t.Errorf("%s was chosen", name)
		}
	}
}
