package main

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

func TestTable(t *testing.T) {
	for want, rows := range map[string][][]any{
		"A         B\nlong one  7\n-         y\n": {{"A", "B"}, {"long one", 7}, {"", "y"}},
		"NODE  B\nn1    -\nn2    x\n":             {{"NODE", "B"}, {"n1"}, {"n2", "x"}},
		" [2J   31m  a b  x y     \ufffd\n":       {{"\x1b[2J", "\u009b31m", "a\nb", "x\u202ey", "\u2028", "\xff"}},
	} {
		got := table(rows[0]...)
		for _, row := range rows[1:] {
			got.row(row...)
		}
		if got.String() != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestAShellAcceptsTheCommandsOfInit(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "Ann's \"$HOME\" `ca`")
	printed := run(t, "init", "--dir", dir, "--nodes", "n1=127.0.0.1").want(t, exitDone).stdout

	script := strings.Join(regexp.MustCompile(`(?m)^  export .*\n`).FindAllString(printed, -1), "") +
		`test -f "$CONCORDAT_CONFIG" && test -n "$CONCORDAT_SIGNING_KEYS"`
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		t.Errorf("%s\n%v: %s", script, err, out)
	}
}

func TestSetupOffersACommandOfOneLine(t *testing.T) {
	s := &databaseSetup{flags: pflag.NewFlagSet("", pflag.ContinueOnError)}
	_, command, _ := strings.Cut(s.adviceToRepeat("To admit them", "app-user", []string{"a\n  b\x1b[8m", `c\d`}), "\n")
	if want := `  concordat database setup --app-user='a   b [8m' --app-user='c\d'`; command != want {
		t.Errorf("got %q, want %q", command, want)
	}
}
