package registry

import (
	"testing"

	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
)

func TestOnlyAnotherAnnouncedAddressIsAMove(t *testing.T) {
	e := participants.Endpoint{Address: "n2@old:7001"}
	for announced, want := range map[string]bool{"": false, "old:7001": false, "new:7001": true} {
		if got := movedTo(e, announced); got != want {
			t.Errorf("with the announced address %q: got %t, want %t", announced, got, want)
		}
	}
}
