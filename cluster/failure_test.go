package cluster

import (
	"errors"
	"testing"

	"github.com/hashicorp/go-hclog"
)

func TestFailureWhileOpeningIsReturned(t *testing.T) {
	called := false
	f := newFailure(hclog.NewNullLogger(), func(error) { called = true })
	first := errors.New("first")
	f.stop(first) // returns, because Open has not completed
	f.stop(errors.New("second"))
	if err := f.serve(); !errors.Is(err, first) || called {
		t.Errorf("serve: %v, fatal called: %v", err, called)
	}
}
