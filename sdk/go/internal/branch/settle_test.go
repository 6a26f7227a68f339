package branch

import (
	"context"
	"testing"
	"time"
)

// lateAbsence is a database that finds no marker, but answers only when the watch is over.
type lateAbsence struct{ protocol }

func (lateAbsence) outcome(ctx context.Context, _ Conn) (string, error) {
	<-ctx.Done()
	return "absent", nil
}

type idleConn struct{ Conn }

func (idleConn) Release(bool) {}

func TestMarkerThatIsMissingAfterItsLifeProvesNoRollback(t *testing.T) {
	b := &Branch{
		Pool:       &Pool{Connect: func(context.Context) (Conn, error) { return idleConn{}, nil }},
		scope:      &Scope{Remaining: func() time.Duration { return 100*time.Millisecond - markerLife }},
		protocol:   lateAbsence{},
		connectCtx: context.Background(),
	}
	if _, known := b.AwaitOutcome(); known {
		t.Error("the outcome is known")
	}
}
