package server_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// maintained is a database whose markers may be slow to scan, and in which a statement may block the agent.
type maintained struct {
	*applications
	scanTime, scans, searches atomic.Int64
	blocker                   atomic.Pointer[sqldb.Blocker]
}

func (m *maintained) Markers(ctx context.Context, _ string, _ int) ([]sqldb.Marker, error) {
	m.scans.Add(1)
	return nil, retry.Sleep(ctx, time.Duration(m.scanTime.Load()))
}

func (m *maintained) FindBlocker(context.Context) (*sqldb.Blocker, error) {
	m.searches.Add(1)
	return m.blocker.Load(), nil
}

// runMaintained runs test in virtual time. One branch cannot be settled, which keeps the database busy.
func runMaintained(t *testing.T, test func(m *maintained)) {
	run(t, func(f *fixture) {
		m := &maintained{applications: newApplications(f)}
		m.stuck.put(m.add(branchOf("stuck", 1)), time.Second)
		f.cfg.ResourceManager = m
		f.open()
		m.settle()
		test(m)
	})
}

func TestSlowMarkerScansAreSpacedOut(t *testing.T) {
	runMaintained(t, func(m *maintained) {
		scansPerMinute := func(each time.Duration) int64 {
			m.scanTime.Store(int64(each))
			advance(2 * time.Minute)
			m.scans.Store(0)
			advance(time.Minute)
			return m.scans.Load()
		}
		wantRange(m.fixture, "slow scans", scansPerMinute(500*time.Millisecond), 3, 4)
		wantRange(m.fixture, "fast scans", scansPerMinute(time.Millisecond), 59, 60)
	})
}

func TestBlockerRaisesAnAlert(t *testing.T) {
	runMaintained(t, func(m *maintained) {
		m.blocker.Store(&sqldb.Blocker{Session: 42, Cancel: "KILL QUERY 42;"})
		advance(branchOf("stuck", 1).Timeout + m.cfg.AlertAfter - time.Second)
		want(m.fixture, "searches before the branch is overdue", m.searches.Load(), 0)

		advance(5 * time.Second)
		m.wantAlerts("blocked", 1, 0)
		want(m.fixture, "lines with the remedy", m.log.lines("ERROR", "KILL QUERY 42;"), 1)

		m.blocker.Store(nil)
		advance(5 * time.Second)
		m.wantAlerts("blocked", 1, 1)
	})
}
