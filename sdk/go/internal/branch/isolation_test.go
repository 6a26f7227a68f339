package branch

import (
	"context"
	"errors"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

var errQuery = errors.New("the query has failed")

type failingConn struct{ Conn }

func (failingConn) Query(context.Context, string, ...any) ([]Row, error) { return nil, errQuery }

// A level that cannot be read was not set too late. A real branch is lost with the query's error, and a mock goes on.
func TestIsolationLevelThatCannotBeRead(t *testing.T) {
	for isMock, want := range map[bool]error{false: errQuery, true: nil} {
		b := &Branch{
			Conn:    failingConn{},
			Dialect: &Dialect{mayBeMock: isMock},
			scope:   &Scope{Ctx: context.Background(), Failures: wire.NewFailures()},
		}
		if err := b.RequireIsolation("SERIALIZABLE"); !errors.Is(err, want) || (b.Call.Lost == nil) != isMock {
			t.Errorf("mock %t: got the error %v, and the loss %v", isMock, err, b.Call.Lost)
		}
	}
}
