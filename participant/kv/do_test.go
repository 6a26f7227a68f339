package kv

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// served is a Store with a Server that reaches no node.
type served struct {
	*Store
	t       *testing.T
	server  *participant.Server
	metrics *prometheus.Registry
}

func (served) Nodes() []string { return nil }

func (served) Outcomes(context.Context, string, *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return nil, errors.ErrUnsupported
}

// withServed runs test in virtual time.
func withServed(t *testing.T, test func(t *testing.T, s served)) {
	synctest.Test(t, func(t *testing.T) {
		store := newStore(t, Options{})
		s, cfg := served{Store: store, t: t, metrics: prometheus.NewRegistry()}, participant.DefaultConfig()
		cfg.Name, cfg.ResourceManager, cfg.Cluster, cfg.Metrics = "seats", store, s, s.metrics
		var err error
		s.server, err = participant.Open(t.Context(), cfg)
		must(t, err)
		defer s.server.Close()
		s.server.Advertise("seats:7301")
		test(t, s)
	})
}

func (s served) transaction(priority uint64) context.Context {
	return interactive.NewContext(s.t.Context(), interactive.NewScope(interactive.Transaction{
		ID: fmt.Sprint("t", priority), Run: "12345678", Priority: priority, IdleTimeout: interactive.DefaultIdleTimeout,
	}))
}

// lock locks key in one operation, which must end with the given code (0 for success) after the given time.
func (s served) lock(ctx context.Context, key string, want pb.Reason_Code, after time.Duration) {
	s.t.Helper()
	start, refusal := time.Now(), &participant.Refusal{}
	err := s.Do(ctx, func(tx *Tx) error { return tx.Lock(key) })
	if err != nil && !errors.As(err, &refusal) || refusal.Code != want || time.Since(start) != after {
		s.t.Errorf("got %v (%v) after %v, want %v after %v", refusal.Code, err, time.Since(start), want, after)
	}
}

func (s served) pass(d time.Duration) {
	_ = participant.Sleep(s.t.Context(), d)
	synctest.Wait()
}

func TestOpenBranchTimeouts(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		idle, busy := s.transaction(1), s.transaction(2)
		s.lock(idle, "a", 0, 0)
		if s.pass(10*time.Second - 1); s.Locks() != 1 {
			t.Error("the branch ended before its idle timeout")
		}
		s.pass(1)
		s.lock(idle, "a", pb.Reason_LOST, 0)
		for range 60 {
			s.lock(busy, "a", 0, 0)
			s.pass(5 * time.Second)
		}
		s.lock(busy, "a", pb.Reason_LOST, 0)
	})
}

func TestOpenBranchWaitDie(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		s.lock(s.transaction(5), "a", 0, 0)
		s.lock(s.transaction(6), "a", pb.Reason_CONFLICT, 0)
		s.lock(s.transaction(0), "a", pb.Reason_CONFLICT, 0)
		s.lock(s.transaction(4), "a", pb.Reason_CONFLICT, time.Second)
		s.lock(t.Context(), "a", pb.Reason_CONFLICT, time.Second)
		s.pass(7500 * time.Millisecond)
		s.lock(s.transaction(3), "a", 0, 500*time.Millisecond)
	})
}

func TestOpenBranchLimit(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		for i := range uint64(maxOpenBranches) {
			s.lock(s.transaction(i), fmt.Sprint(i), 0, 0)
		}
		s.lock(s.transaction(maxOpenBranches), "a", pb.Reason_EXHAUSTED, 250*time.Millisecond)
		s.pass(interactive.DefaultIdleTimeout)
		s.lock(s.transaction(maxOpenBranches), "a", 0, 0)
	})
}

func TestNestedDoFails(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		ctx := s.transaction(1)
		if err := s.Do(ctx, func(*Tx) error { s.lock(ctx, "a", pb.Reason_TIMEOUT, 10*time.Second); return nil }); err != nil {
			t.Error(err)
		}
	})
}

func TestOpenBranchIsObservable(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		ctx := s.transaction(1)
		s.lock(ctx, "a", 0, 0)
		go func() { _, _ = s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"a"}}) }()
		for range 6 {
			s.pass(5 * time.Second)
			s.lock(ctx, "a", 0, 0)
		}
		families, _ := s.metrics.Gather()
		got := map[string]float64{}
		for _, f := range families {
			got[strings.TrimPrefix(f.GetName(), "concordat_participant_")] = f.GetMetric()[0].GetGauge().GetValue()
		}
		if got["open_branches"] != 1 || got["oldest_open_seconds"] != 30 || got["blocked_by_open"] != 1 {
			t.Errorf("metrics: %v", got)
		}
		d, _ := s.server.Describe(ctx, nil)
		if a := d.GetAlerts(); len(a) != 1 || !strings.Contains(a[0].GetSummary(), "t1 has been open at seats:7301 for 30 s and blocks [(read)]") {
			t.Errorf("alerts: %v", a)
		}
		s.pass(11 * time.Second)
		if d, _ := s.server.Describe(ctx, nil); len(d.GetAlerts()) != 0 {
			t.Errorf("alerts after the timeout: %v", d.GetAlerts())
		}
	})
}

func TestLocalTransactionsRetryConflicts(t *testing.T) {
	withServed(t, func(t *testing.T, s served) {
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() {
				if err := s.Do(t.Context(), func(tx *Tx) error { _, err := tx.Add("a", 1, nil, nil); return err }); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if r, err := s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"a"}}); err != nil || number(t, r.Items[0]) != 20 {
			t.Errorf("read %v, %v", r, err)
		}
	})
}
