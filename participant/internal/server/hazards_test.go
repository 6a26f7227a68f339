package server_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"
)

// migrated is a database whose look for hazards gives the stored result.
type migrated struct {
	*applications
	hazards atomic.Value // string
	isBusy  atomic.Bool
}

func (m *migrated) FindHazards(context.Context) (string, error) {
	if m.isBusy.Load() {
		return "", errors.New("a table is locked")
	}
	hazards, _ := m.hazards.Load().(string)
	return hazards, nil
}

func TestHazardRaisesAnAlertWhileIdle(t *testing.T) {
	run(t, func(f *fixture) {
		m := &migrated{applications: newApplications(f)}
		f.cfg.ResourceManager = m
		f.open()
		m.settle()
		advance(time.Minute)
		f.wantAlerts("unsafe_database", 0, 0)

		m.hazards.Store("nontransactional tables (log)")
		advance(20 * time.Second)
		f.wantAlerts("unsafe_database", 1, 0)
		want(f, "lines with the object", f.log.lines("ERROR", "(log)"), 1)

		m.isBusy.Store(true) // a failed look proves nothing
		advance(time.Minute)
		f.wantAlerts("unsafe_database", 1, 0)

		m.isBusy.Store(false)
		m.hazards.Store("")
		advance(20 * time.Second)
		f.wantAlerts("unsafe_database", 1, 1)
	})
}
