package coordinator

import "testing"

func TestOnlyAnotherAnnouncedAddressIsAMove(t *testing.T) {
	e := endpoint{address: "n2@old:7001"}
	for announced, want := range map[string]bool{"": false, "old:7001": false, "new:7001": true} {
		if got := e.movedTo(announced); got != want {
			t.Errorf("with the announced address %q: got %t, want %t", announced, got, want)
		}
	}
}
