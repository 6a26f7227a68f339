package agentspec

import (
	"os"
	"path/filepath"
	"testing"
)

func TestAPasswordKeepsItsSpaces(t *testing.T) {
	const want = " a b "
	file := filepath.Join(t.TempDir(), "password")
	check := func(s Spec, saved string) {
		t.Helper()
		if got, err := s.PasswordSource()(t.Context()); got != want || err != nil {
			t.Errorf("%q became %q (error: %v)", saved, got, err)
		}
	}

	for _, saved := range []string{want, want + "\n", "\ufeff" + want + "\r\n", "\xff\xfe \x00a\x00 \x00b\x00 \x00\r\x00\n\x00"} {
		if err := os.WriteFile(file, []byte(saved), 0o600); err != nil {
			t.Fatal(err)
		}
		check(Spec{PasswordFile: file}, saved)
	}

	t.Setenv("PASSWORD", want+"\n") // as from a Kubernetes Secret that is made from the file
	check(Spec{PasswordEnv: "PASSWORD"}, want+"\n")
}
