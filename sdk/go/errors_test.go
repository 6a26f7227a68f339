package concordat

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func TestErrorsEndWithTheNameOfTheirCause(t *testing.T) {
	routine := errors.New("ERROR: concordat: start the agent [no-agent] (SQLSTATE YC002)")
	inner := wire.RollbackOnly("session-lock", "inner", nil)
	reported := func(header string) error { return wire.ParseFailure(wire.ParseResponse(header), nil) }

	for _, c := range []struct {
		err  error
		want string
	}{
		{inner, "session-lock"},
		{wire.RollbackOnly("connection-lost", "outer", fmt.Errorf("%w, and more", inner)), "session-lock"},
		{wire.Errorf("connection-lost", "concordat: outer: %w", routine), "no-agent"},
		{wire.Conflict(wire.Deadlock, errors.New("Error 1020 (40001): concordat: retry [database-interrupted]")), "database-interrupted"},
		{wire.Conflict(wire.Deadlock, errors.New("ERROR: bad value [mine]")), "deadlock"},
		{publicError((&wire.Error{Name: "aborted", Kind: ErrAborted}).Because(inner)), "aborted"},
		{reported(inner.Response().String()), "session-lock"},
		{reported("failed rollback-only;error=Not a name"), "service-failed"},
		{reported("failed conflict serialization"), "serialization-failure"},
	} {
		text := c.err.Error()
		if !strings.HasSuffix(text, " ["+c.want+"]") || strings.Count(text, "[")-strings.Count(text, "[mine]") != 1 {
			t.Errorf("%q must end with the name %s, and contain no other", text, c.want)
		}
		if e, ok := errors.AsType[*Error](fmt.Errorf("orm: %w", c.err)); !ok || e.ErrorName != c.want {
			t.Errorf("errors.As finds %#v in %q", e, text)
		}
	}
}
