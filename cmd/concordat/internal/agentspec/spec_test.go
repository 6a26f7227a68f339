package agentspec

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPasswordFileIsReread(t *testing.T) {
	file := filepath.Join(t.TempDir(), "password")
	password := Spec{PasswordFile: file}.PasswordSource()
	for _, want := range []string{"old", "rotated"} {
		if err := os.WriteFile(file, []byte(want+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := password(t.Context()); got != want {
			t.Errorf("got %q, %v; want %q", got, err, want)
		}
	}
}
