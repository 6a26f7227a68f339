package mysql

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var errKilled = errors.New("killed by the test")

// The harness simulates a crash of the agent by closing all its connections.
func TestConformance(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	var m *manager
	var countdown atomic.Int64
	var after bool
	around := func(write func() error) error {
		if countdown.Add(-1) != 0 {
			return write()
		}
		if !after {
			_ = m.Close()
			return errKilled
		}
		err := write()
		_ = m.Close()
		return errors.Join(err, errKilled)
	}
	t.Cleanup(func() {
		if m != nil {
			_ = m.Close()
		}
	})
	conformance.Test(t, conformance.Harness{
		Seed: seed.Value,
		Open: func(ctx context.Context) (_ resource.Manager, err error) {
			m, err = newManager(ctx, Options{Name: "suite", DSN: dsn, Work: count, writeHook: around})
			return m, err
		},
		Crash:   func() error { return m.Close() },
		Work:    func(key string) []byte { return []byte(key) },
		Refused: func(key string) []byte { return []byte("refuse:" + key) },
		Effect:  func(ctx context.Context, key string) (int64, error) { return counted(ctx, db, key) },
		CrashAtWrite: func(n int, a bool) {
			after = a
			countdown.Store(int64(n))
		},
		Exclusive: true,
		Schedules: 10, // each crash costs new connections
	})
}
