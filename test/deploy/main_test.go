// Package deploy checks the files in deploy and the table in docs/reference/metrics.md against the real binary and
// the metrics of a running cluster.
package deploy

import (
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

// TestMain changes to the repository root, so that the binary is built with the root module's dependencies.
func TestMain(m *testing.M) {
	if flag.Parse(); *withPods && !isolated() {
		os.Exit(runIsolated())
	}
	if err := os.Chdir("../.."); err != nil {
		panic(err)
	}
	_ = os.Setenv("CONCORDAT_SIGNING_KEYS", rand.Text()+rand.Text()) // for the shop and its service
	os.Exit(cluster.Main(m, cluster.Build()))
}

type set map[string]bool

func setOf(names ...string) set {
	s := set{}
	for _, name := range names {
		s[name] = true
	}
	return s
}

func (s set) String() string { return strings.Join(slices.Sorted(maps.Keys(s)), ", ") }

func readFile(t testing.TB, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	must(t, err)
	return string(b)
}

// decodeStrictly decodes a YAML file and rejects unknown keys.
func decodeStrictly(t testing.TB, path string, into any) {
	t.Helper()
	d := yaml.NewDecoder(strings.NewReader(readFile(t, path)))
	d.KnownFields(true)
	if err := d.Decode(into); err != nil {
		t.Fatalf("%s: %v", path, err)
	}
}

// checkCommand returns an error unless the binary accepts the subcommand, flags and flag values in words.
func checkCommand(t *testing.T, words []string) error {
	t.Helper()
	path := "concordat"
	for _, w := range words {
		if strings.HasPrefix(w, "-") || w != strings.ToLower(w) || strings.ContainsAny(w, "./0123456789") { // a flag or an argument
			break
		}
		if path += " " + w; path == "concordat cert issue" { // its arguments look like subcommands
			break
		}
	}
	out, err := exec.CommandContext(t.Context(), cluster.Program("concordat"), append(slices.Clip(words), "--help")...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%q: %w: %s", words, err, out)
	}
	// For an unknown subcommand, the binary prints the parent's help.
	if !strings.Contains(string(out), "\n  "+path+" ") {
		return fmt.Errorf("%q: there is no such command", words)
	}
	return nil
}

func TestCheckCommand(t *testing.T) {
	t.Parallel()
	for line, ok := range map[string]bool{
		"tx list --state PREPARING": true, "tx resolve ID --acknowledge": true,
		"tx enumerate": false, "orders list": false, "server --identity n1": false, "server --max-undelivered many": false,
	} {
		if err := checkCommand(t, strings.Fields(line)); (err == nil) != ok {
			t.Errorf("%s: %v", line, err)
		}
	}
}

// hosts maps the host names in a deployment file to loopback addresses.
type hosts struct {
	network string
	names   []string
}

func newHosts(t *testing.T) *hosts { return &hosts{network: cluster.Network(t)} }

func (h *hosts) ip(name string) string {
	if !slices.Contains(h.names, name) {
		h.names = append(h.names, name)
	}
	return fmt.Sprint(h.network, slices.Index(h.names, name)+1)
}

// localize rewrites the arguments of a process on host to use loopback addresses and paths below data.
func (h *hosts) localize(host, data string, hosts, words []string) (list []string) {
	replace := []string{"0.0.0.0:", h.ip(host) + ":", "127.0.0.1:", h.ip(host) + ":"}
	for _, dir := range []string{"/data/", "/run/secrets/", "/etc/concordat/"} {
		replace = append(replace, dir, filepath.Join(data, host)+dir)
	}
	for _, other := range hosts {
		replace = append(replace, other+":", h.ip(other)+":")
	}
	for i, word := range words {
		// No process dials the advertised HTTP address, and doctor compares it with the node's certificate.
		advertised := strings.HasPrefix(word, "--http-advertise=") || i > 0 && words[i-1] == "--http-advertise"
		if !advertised {
			word = strings.NewReplacer(replace...).Replace(word)
		}
		list = append(list, word)
	}
	return list
}

var setupCommand = regexp.MustCompile(`(?m)^#   ((concordat init|concordat cert|openssl|chmod) .*)$`)

// setUp runs the commands in the comments of a deployment file that create its credentials, in a new directory.
func setUp(t *testing.T, text string) (dir string) {
	t.Helper()
	dir = t.TempDir()
	for _, m := range setupCommand.FindAllStringSubmatch(text, -1) {
		shell(t, dir, m[1])
	}
	return dir
}

// shell runs commands in dir, expects them to succeed, and returns their output.
func shell(t *testing.T, dir, commands string, env ...string) string {
	t.Helper()
	out, err := tryShell(t, dir, commands, env...)
	must(t, err)
	return out
}

func tryShell(t *testing.T, dir, commands string, env ...string) (string, error) {
	cmd := exec.CommandContext(t.Context(), "bash", "-ec", commands)
	cmd.Dir = dir
	cmd.Env = slices.Concat(os.Environ(), []string{"CONCORDAT_CREDENTIALS=", "PATH=" + cluster.Program("") + ":" + os.Getenv("PATH")}, env)
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", commands, err, out)
	}
	return string(out), err
}

// blocks returns the shell commands of a page in docs/operate that follow a comment which matches mark.
func blocks(t *testing.T, page, mark string) (list []string) {
	for _, m := range regexp.MustCompile("(?s)<!-- "+mark+" -->\n```sh\n(.*?)```").FindAllStringSubmatch(readFile(t, "docs/operate/"+page), -1) {
		list = append(list, m[1])
	}
	if len(list) == 0 {
		t.Fatalf("%s has no commands marked %q", page, mark)
	}
	return list
}

// writeFile creates a read-only file and its directory.
func writeFile(t *testing.T, path, text string) {
	t.Helper()
	must(t, errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o440)))
}

// run runs the binary until the test ends.
func run(t *testing.T, name string, args, env []string) {
	t.Helper()
	cluster.Run(t, name, cluster.Program("concordat"), args, env...)
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
