package server_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"
)

// upgraded is a database whose server may be unsupported.
type upgraded struct {
	*applications
	isUnsupported atomic.Bool
}

func (u *upgraded) CheckSupport(context.Context) (string, error) {
	if u.isUnsupported.Load() {
		return "set old_mode", nil
	}
	return "", nil
}

// Refused branches leave no trace in the database, so the agent takes it for idle.
func TestUnsupportedServerRaisesAnAlertWhileIdle(t *testing.T) {
	run(t, func(f *fixture) {
		u := &upgraded{applications: newApplications(f)}
		f.cfg.ResourceManager = u
		f.open()
		u.settle()
		advance(time.Minute)
		f.wantAlerts("unsupported_server", 0, 0)

		u.isUnsupported.Store(true)
		advance(time.Minute)
		f.wantAlerts("unsupported_server", 1, 0)
		want(f, "lines with the remedy", f.log.lines("ERROR", "set old_mode"), 1)

		u.isUnsupported.Store(false)
		advance(3 * time.Second)
		f.wantAlerts("unsupported_server", 1, 1)
	})
}
