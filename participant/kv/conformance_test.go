package kv

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var errKilled = errors.New("killed by the test")

// kill simulates a crash: pending updates fail and nothing more is written.
func (s *kvStore) kill() error {
	s.Fail(errKilled)
	return s.Close()
}

// conformanceHarness crashes a real store on a real file.
func conformanceHarness(t testing.TB) conformance.Harness {
	path := newPath(t)
	var store *kvStore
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
		if store != nil {
			_ = store.Close()
		}
	})
	return conformance.Harness{
		Seed: seed.Value,
		Open: func(context.Context) (_ resource.Manager, err error) {
			store, err = open(Options{
				Dir: path, Work: Operations,
				sync: around, memTableBytes: smallMemTable,
				Fatal: func(err error) {
					if !errors.Is(err, errKilled) {
						t.Errorf("fatal: %v", err)
					}
				},
			})
			return store, err
		},
		Crash: func() error { return store.kill() },
		Work:  func(key string) []byte { return []byte(ops(add(key, 1))) },
		Refused: func(key string) []byte {
			return []byte(ops(add(key, 1), `{"op":"check","key":"never","exists":true}`))
		},
		Effect: func(ctx context.Context, key string) (int64, error) {
			r, err := store.Read(ctx, &pb.ReadRequest{Keys: []string{key}, Stale: true})
			if err != nil {
				return 0, err
			}
			return number(t, r.Items[0]), nil
		},
		CrashAtWrite: func(n int, a bool) {
			after = a
			countdown.Store(int64(n))
		},
		Exclusive: true,
	}
}

func TestConformance(t *testing.T) {
	conformance.Test(t, conformanceHarness(t))
}
