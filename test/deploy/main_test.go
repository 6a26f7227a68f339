// Package deploy checks what operators are given in docs: the table of metrics,
// the dashboard, the rules, the unit files and the container files, against
// the program as it is. Metrics are those that a real cluster showed.
package deploy

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

// TestMain changes to the repository root, so that the binary is built with the root module's dependencies.
func TestMain(m *testing.M) {
	if err := os.Chdir("../.."); err != nil {
		panic(err)
	}
	os.Exit(cluster.Main(m, cluster.Build()))
}

// set is of names.
type set map[string]bool

func setOf(names ...string) set {
	s := set{}
	for _, name := range names {
		s[name] = true
	}
	return s
}

func (s set) String() string { return strings.Join(slices.Sorted(maps.Keys(s)), ", ") }

func readFile(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// decodeStrictly reads a YAML file; a key that into does not have is an error.
func decodeStrictly(t *testing.T, path string, into any) {
	t.Helper()
	d := yaml.NewDecoder(bytes.NewReader([]byte(readFile(t, path))))
	d.KnownFields(true)
	if err := d.Decode(into); err != nil {
		t.Fatalf("%s: %v", path, err)
	}
}

// understood asks the program itself whether it knows a command line: its
// commands, and flags with values of their kind.
func understood(t *testing.T, words []string) error {
	t.Helper()
	path := "concordat"
	for _, w := range words {
		if strings.HasPrefix(w, "-") || w != strings.ToLower(w) {
			break
		}
		path += " " + w
	}
	out, err := exec.CommandContext(t.Context(), cluster.Program("concordat"), append(slices.Clip(words), "--help")...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%q: %w: %s", words, err, out)
	}
	// A command that has others below it gives its own help for any of them.
	if !strings.Contains(string(out), "\n  "+path+" ") {
		return fmt.Errorf("%q: there is no such command", words)
	}
	return nil
}

func TestUnderstood(t *testing.T) {
	for line, ok := range map[string]bool{
		"tx list --state PREPARING": true, "tx resolve ID --acknowledge": true,
		"tx enumerate": false, "orders list": false, "server --identity n1": false, "server --max-undelivered many": false,
	} {
		if err := understood(t, strings.Fields(line)); (err == nil) != ok {
			t.Errorf("%s: %v", line, err)
		}
	}
}

// hosts are addresses of the loopback network that stand for the hosts of a file.
type hosts struct {
	network string
	names   []string
}

func newHosts(t *testing.T) *hosts { return &hosts{network: cluster.Network(t)} }

// of is the address that stands for a host.
func (h *hosts) of(name string) string {
	if !slices.Contains(h.names, name) {
		h.names = append(h.names, name)
	}
	return fmt.Sprint(h.network, slices.Index(h.names, name)+1)
}

// here returns words of a file, for one of its hosts, as they are on this machine: what listens
// everywhere listens at the host's address, hosts are addresses, and the data are in a folder.
func (h *hosts) here(host, data string, hosts, words []string) (list []string) {
	replace := []string{"0.0.0.0:", h.of(host) + ":", "127.0.0.1:", h.of(host) + ":", "/data/", data + "/"}
	for _, other := range hosts {
		replace = append(replace, other+":", h.of(other)+":")
	}
	for _, word := range words {
		list = append(list, strings.NewReplacer(replace...).Replace(word))
	}
	return list
}

// run runs a command line of a file until the end of the test.
func run(t *testing.T, name string, args, env []string) {
	t.Helper()
	cluster.Run(t, name, cluster.Program("concordat"), args, env...)
}

// commits waits until a transaction over the participants has committed.
func commits(t *testing.T, node string, participants ...string) {
	t.Helper()
	c, err := client.New([]string{node})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	req := &pb.SubmitRequest{Wait: pb.Wait_COMPLETED}
	for _, name := range participants {
		req.Branches = append(req.Branches, cluster.Branch(name, `{"op":"put","key":"k","value":1}`))
	}
	cluster.Eventually(t, cluster.Patience, "all participants are registered", func() bool {
		list, err := c.ListParticipants(cluster.Within(t, time.Second))
		return err == nil && len(list) == len(participants)
	})
	resp, err := c.Submit(cluster.Within(t, cluster.Patience), req)
	if err != nil || resp.GetOutcome() != pb.Outcome_COMMIT {
		t.Errorf("%v, %v", resp, err)
	}
}

// answers waits until a URL answers with 200.
func answers(t *testing.T, url string) {
	t.Helper()
	cluster.Eventually(t, cluster.Patience, url+" answers", func() bool {
		return cluster.Request(t.Context(), "GET", url, nil, "").Status == 200
	})
}
