package tcc

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var errKilled = errors.New("killed by the test")

func open(o Options) (*manager, error) {
	s, err := Open(context.Background(), o)
	m, _ := s.(*manager)
	return m, err
}

// kill simulates a crash: nothing more is written.
func (m *manager) kill() error {
	m.Fail(errKilled)
	return m.Close()
}

// conformanceHarness crashes a real journal in front of a real service.
func conformanceHarness(t testing.TB) conformance.Harness {
	s := newService(t)
	path := filepath.Join(t.TempDir(), "journal.db")
	var m *manager
	var countdown atomic.Int64
	var after bool
	around := func(sync func() error) error {
		if countdown.Add(-1) != 0 {
			return sync()
		}
		if !after {
			return errKilled
		}
		return errors.Join(sync(), errKilled)
	}
	t.Cleanup(func() {
		if m != nil {
			_ = m.Close()
		}
		s.checkSettledOrPrepared()
	})
	return conformance.Harness{
		Seed: seed.Value,
		Open: func(context.Context) (_ resource.Manager, err error) {
			m, err = open(Options{
				Dir: path, Name: "suite", URL: s.server.URL, Secret: testSecret, sync: around, memTableBytes: smallMemTable,
				Fatal: func(err error) {
					if !errors.Is(err, errKilled) {
						t.Errorf("fatal: %v", err)
					}
				},
			})
			return m, err
		},
		Crash:   func() error { return m.kill() },
		Work:    func(key string) []byte { return fmt.Appendf(nil, `{"flight":%q,"seats":1}`, key) },
		Refused: func(key string) []byte { return fmt.Appendf(nil, `{"flight":%q,"seats":%d}`, key, capacity+1) },
		Effect: func(_ context.Context, key string) (int64, error) {
			return s.confirmed(key), nil
		},
		CrashAtWrite: func(n int, a bool) {
			after = a
			countdown.Store(int64(n))
		},
		RefusedCode: pb.Reason_APPLICATION,
		Outside:     true,
	}
}

// checkSettledOrPrepared checks that each remaining reservation's last call was a successful try.
func (s *service) checkSettledOrPrepared() {
	for key, l := range s.ledger() {
		if l.State == "reserved" && l.Events[len(l.Events)-1] != "try 200" {
			s.t.Errorf("%s is still reserved: %q", key, l.Events)
		}
	}
}

func TestConformance(t *testing.T) {
	conformance.Test(t, conformanceHarness(t))
}
