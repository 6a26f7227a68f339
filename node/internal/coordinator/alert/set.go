package alert

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// key identifies an alert of one source.
type key struct{ name, participant, caller string }

// Set holds the alerts of one source: the cluster, as its leader sees it, or a node.
type Set struct {
	Log hclog.Logger

	mu     sync.Mutex // guards firing
	firing map[key]*pb.Alert
}

// Replace sets the firing alerts, and logs each alert that starts or resolves.
func (s *Set) Replace(alerts []*pb.Alert) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := make(map[key]*pb.Alert, len(alerts))
	for _, a := range alerts {
		k := key{a.GetName(), a.GetParticipant(), a.GetCaller()}
		now[k] = a
		if old := s.firing[k]; old != nil {
			a.StartsAt = old.GetStartsAt()
			continue
		}
		a.StartsAt = timestamppb.Now()
		s.Log.Error("ALERT "+a.GetSummary()+": "+a.GetAction(), "alert", k.name, "subject", cmp.Or(k.participant, k.caller),
			"transactions", strings.Join(a.GetTransactions(), " "))
	}
	for k, old := range s.firing {
		if now[k] == nil {
			s.Log.Info("RESOLVED", "alert", k.name, "subject", cmp.Or(k.participant, k.caller), "since", old.GetStartsAt().AsTime())
		}
	}
	s.firing = now
}

// List returns the firing alerts.
func (s *Set) List() []*pb.Alert {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.firing))
}

// Fires reports whether an alert of that name is in the set.
func (s *Set) Fires(name string) bool {
	return slices.ContainsFunc(s.List(), func(a *pb.Alert) bool { return a.GetName() == name })
}
