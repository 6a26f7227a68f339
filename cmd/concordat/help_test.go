package main

import (
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// quietApp returns an app with no input, output or environment.
func quietApp() *app {
	return &app{stdin: strings.NewReader(""), stdout: io.Discard, stderr: io.Discard, env: func(string) string { return "" }}
}

// isGroup reports whether cmd does nothing but hold subcommands.
func isGroup(cmd *cobra.Command) bool { return cmd.HasSubCommands() && cmd.Use == cmd.Name() }

// Every command has a summary, checks its arguments and has valid examples.
func TestEveryCommandHasHelp(t *testing.T) {
	all := config.EveryCommand(newRootCommand(quietApp()))
	if len(all) < 25 {
		t.Errorf("only %d commands", len(all))
	}
	for _, cmd := range all {
		if cmd.Short == "" || strings.HasSuffix(cmd.Short, ".") {
			t.Errorf("%s: the short help is %q", cmd.CommandPath(), cmd.Short)
		}
		if cmd.Args == nil || cmd.RunE == nil || cmd.Example == "" {
			t.Errorf("%s: needs Args, RunE and Example", cmd.CommandPath())
		}
		for line := range strings.Lines(strings.ReplaceAll(cmd.Example, "\\\n", "")) {
			if err := checkExample(cmd, strings.TrimSpace(line)); err != nil {
				t.Errorf("%s: example %q: %v", cmd.CommandPath(), line, err)
			}
		}
	}
}

// checkExample parses one example. It builds a new command tree, because flags keep their values.
func checkExample(of *cobra.Command, line string) error {
	words, err := shellWords(line)
	if err != nil {
		return err
	}
	cmd, rest, err := newRootCommand(quietApp()).Find(words)
	if err != nil {
		return err
	}
	if err := cmd.ParseFlags(rest); err != nil {
		return err
	}
	if isGroup(cmd) {
		return errors.New("it names no command")
	}
	if of.HasParent() && !strings.HasPrefix(cmd.CommandPath(), of.CommandPath()) {
		return errors.New("it belongs to another command")
	}
	return cmd.Args(cmd, cmd.Flags().Args())
}

// shellWords returns the arguments that a shell would pass to concordat.
func shellWords(line string) ([]string, error) {
	line, _, _ = strings.Cut(line, " < ")
	out, err := exec.Command("sh", "-c", `concordat() { printf '%s\n' "$@"; }; `+line).Output()
	return strings.Split(strings.TrimSuffix(string(out), "\n"), "\n"), err
}

func TestExampleCheckerRejectsInvalidExamples(t *testing.T) {
	root := newRootCommand(quietApp())
	for line, good := range map[string]bool{
		"concordat tx get a":                                   true,
		`concordat tx submit --branch 'a={"x": 1}' < f`:        true,
		"concordat tx get a --frob":                            false,
		"concordat tx get":                                     false,
		"concordat tx get a b":                                 false,
		"concordat tx list --limit many":                       false,
		"concordat tx get a -o xml":                            false,
		"concordat tx":                                         false,
		"concordat frob":                                       false,
		"concordat tx submit --branch 'a":                      false,
		"concordat server --id n1 --data-dir d --peers n1=a:1": true,
	} {
		if err := checkExample(root, line); (err == nil) != good {
			t.Errorf("%q: %v", line, err)
		}
	}
}

func TestHelpShowsExamples(t *testing.T) {
	for _, args := range [][]string{{}, {"--help"}, {"tx"}, {"tx", "submit", "--help"}} {
		if r := run(t, args...).want(t, exitDone); !strings.Contains(r.stdout, "Examples:") {
			t.Errorf("%v prints no example: %s", args, r.stdout)
		}
	}
}

// Every command has a test case in which it succeeds and one in which it fails.
func TestEveryCommandHasAScript(t *testing.T) {
	files, err := filepath.Glob("testdata/*/*.txtar")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}
	scripts := []byte("exec concordat demo\nexec concordat dev check-rollback\n") // test/e2e runs them
	scripts = append(scripts, "exec concordat restore-point restore\n"...)        // test/failover does, after real recoveries
	for _, name := range files {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		scripts = append(append(scripts, text...), '\n')
	}
	for line := range badUsage {
		scripts = append(scripts, "exits 2 concordat "+line+"\n"...)
	}
	for _, cmd := range config.EveryCommand(newRootCommand(quietApp())) {
		if isGroup(cmd) {
			continue
		}
		path := regexp.QuoteMeta(cmd.CommandPath()) + `( |$)`
		for what, line := range map[string]string{
			"done":   `(?m)^(exec|exits 0|until .*) (env )?` + path,
			"failed": `(?m)^exits [1-9] (env )?` + path,
		} {
			if !regexp.MustCompile(line).Match(scripts) {
				t.Errorf("no script in testdata has %q %s", cmd.CommandPath(), what)
			}
		}
	}
}

// badUsage maps invalid command lines to a pattern that their error must match.
var badUsage = map[string]string{
	"frobnicate":               `no command "frobnicate"`,
	"version x":                "unknown command",
	"version -o xml":           "table, json or jsonl",
	"alerts show":              `no command "show"`,
	"alerts list now":          "unknown command",
	"cluster destroy":          `no command "destroy"`,
	"cluster status --nodes x": `--nodes \(or CONCORDAT_NODES\)`,
	"cluster transfer n1 n2":   "accepts at most 1 arg",
	"demo now":                 "unknown command",
	"dev --postgres postgres://ann:pass@h/d?a=b": "--postgres must be NAME=DSN",
	"dev --mysql a":                             "--mysql must be NAME=DSN",
	"dev --kv a=b":                              "--kv must be a name",
	"dev --kv a --mysql a=/b":                   "two participants have the name a",
	"dev make test":                             "put -- before the command",
	"dev check-rollback":                        "specify a command",
	"dev check-rollback curl":                   "put -- before the command",
	"dev check-rollback --transactions 0 -- sh": "--transactions",
	"dev check-rollback --wait -1s -- sh":       "--wait",
	"dev --":                                    "specify a command",
	"dev -- ./missing":                          "the command cannot run",
	"dev --port 65535":                          "--port must be between 0 and 65533",
	"ui --port 70000":                           "--port",
	"doctor now":                                "unknown command",
	"kv get seats":                              "at least 2 arg",
	"tx submitt":                                "did you mean submit",
	"tx get":                                    "accepts 1 arg",
	"tx get a --frob":                           "--frob",
	"tx get a --deadline 0s":                    "--deadline",
	"tx explain":                                "accepts 1 arg",
	"tx abort":                                  "accepts 1 arg",
	"tx retry":                                  "ID or --participant",
	"tx retry a --participant b":                "ID or --participant",
	"tx resolve a":                              "give-up",
	"tx resolve a --give-up b --acknowledge":    "give-up",

	"tx submit":                            "--branch",
	"tx submit --branch seats":             "--branch seats: must be NAME=JSON",
	"tx submit --branch ={}":               "--branch",
	"tx submit --branch seats={":           "--branch seats={",
	"tx submit --branch a={} -f x":         "--file",
	"tx submit --branch a={} --wait never": "--wait must be decided or completed",
	"tx submit -f none.json":               "--file",
	"tx submit -f odd.json":                "brunches: expected one of id, branches, .*got an unknown field",

	"tx list --limit many":       "--limit",
	"tx list --limit 0":          "--limit must be between 1 and 1000, got 0",
	"tx list --failed --all":     "only with --participant and --limit",
	"tx list --all --limit 5":    "--all and --limit",
	"tx list --state limbo":      `--state must be one of aborted.*"limbo"`,
	"tx list --order random":     "--order must be id, oldest or newest",
	"tx list --older-than -1s":   "--older-than",
	"tx watch --nodes x":         "--nodes",
	"tx watch --state heuristic": `--state must be one of .*committing, may-have-committed, preparing, unfinished, got "heuristic"`,
	"tx watch --until-finished":  "--until-finished",
	"tx watch a --timeout -1s":   "--timeout",

	"participants add a":               "--endpoint",
	"participants remove a --wait -1s": "--wait",
	"participants remove a --yes":      "--yes",
	"participants remove a --give-up":  "--yes",
	"participants lost-commits":        "accepts 1 arg",
	"participants accept":              "accepts 1 arg",

	"participants accept a --instance 7-1 --endpoint h:1": "cannot be combined",

	"server":                     "--id",
	"server --id a":              "--data-dir",
	"server --id a --data-dir d": "--peers",
	"server --id a --data-dir d --peers b=127.0.0.1:1": "--peers must include this node",
	"server --id a --data-dir d --peers a":             "--peers",
	"server --id a --data-dir d --peers a=x":           "--peers",
	"server --id a --log-level loud":                   "--log-level must be trace, debug",
	"server --id a --log-format xml":                   "--log-format must be text or json",

	"agent postgresql":                                             `no command "postgresql"`,
	"agent kv --name Seats!":                                       "--name",
	"agent kv --name a":                                            "--data-dir",
	"agent kv --name a --data-dir d --advertise x":                 "--advertise",
	"agent kv --name a --data-dir d --forget-every 0s":             "--forget-every must be between 10ms and 1h, got 0s",
	"agent kv --name a --data-dir d --listen 0.0.0.0:0 --insecure": "--advertise",
	"agent postgres --name Bank":                                   "--name",
	"agent postgres --name a":                                      "CONCORDAT_DSN",
	"agent postgres --name a --max-branches 0":                     "--max-branches",
	"agent postgres --name a --dsn x --password-file none":         "--password-file.*no such file",

	"agent mysql --name Bank":                              "--name",
	"agent mysql --name a":                                 "CONCORDAT_DSN",
	"agent mysql --name a --max-branches 0":                "--max-branches",
	"agent http":                                           "--name",
	"agent http --name a --data-dir d":                     `--secret-file \(or CONCORDAT_HTTP_SECRET\) is required: specify the secret`,
	"agent http --name a --data-dir d --secret-file none":  "--secret-file: .*no such file",
	"agent http --name a --data-dir d --secret-file short": "--secret-file: short: the secret must have 16 to 4096 bytes",
	"agent http --name a --data-dir d --secret-file good":  "--url: specify the base URL",
	"agent http --name a --data-dir d --secret-file good --url http://ann:pass@127.0.0.1": "--url: .*no user or password",
	"agent http --name a --data-dir d --secret-file good --url http://booking.example":    "--url: booking.example may be another machine.*use https, or --allow-plain-http",
}

func TestBadUsage(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv(config.NodesVariable, freeAddress(t))
	for name, text := range map[string]string{"odd.json": `{"brunches": []}`, "short": "short", "good": "only they know this secret"} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for line, stderr := range badUsage {
		t.Run(line, func(t *testing.T) {
			args, err := shellWords("concordat " + line)
			if err != nil {
				t.Fatal(err)
			}
			r := run(t, args...).want(t, exitUsage, "--help")
			if r.stdout != "" || !regexp.MustCompile(stderr).MatchString(r.stderr) || strings.Contains(r.stderr, "pass@") {
				t.Errorf("stderr is %q, want %q; stdout is %q", r.stderr, stderr, r.stdout)
			}
		})
	}
}

func TestServerChecksItsFlags(t *testing.T) {
	server := func(t *testing.T, flags ...string) result {
		return run(t, append([]string{"server", "--id", "n1", "--data-dir", t.TempDir(), "--peers", "n1=127.0.0.1:1",
			"--listen", "127.0.0.1:0", "--raft-listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"}, flags...)...)
	}
	for _, flag := range []string{
		"--max-in-flight=0", "--max-in-flight-bytes=1", "--max-undelivered=-1", "--max-participants=65",
		"--retention=-1s", "--retention-count=-1", "--alert-after=0s", "--disk-reserve=2",
	} {
		t.Run(flag, func(t *testing.T) { server(t, flag).want(t, exitUsage) })
	}
	t.Run("other machines", func(t *testing.T) {
		t.Setenv(auth.Variable, "")
		server(t, "--peers", "n2=192.0.2.1:7101").want(t, exitError, "--credentials", "concordat init", "--insecure")
		run(t, "agent", "kv", "--name", "a", "--data-dir", t.TempDir(), "--nodes", "192.0.2.1:7001").want(t, exitError, "--credentials")
	})
}
