package arch

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/concordat-tx/concordat"

// below says what each part of the repository may import beside itself. test and cmd see everything.
var below = map[string][]string{
	"fsm":         {},
	"cluster":     {"fsm"},
	"rpc":         {"internal", "fsm"},
	"internal":    {"rpc", "fsm"},
	"participant": {"rpc", "internal", "fsm"},
	"node":        {"fsm", "cluster", "rpc", "internal"},
}

// kinds are the kinds of participants.
var kinds = []string{"postgres", "mysql", "kv", "tcc"}

// localCluster starts processes of the program, so no layer may import it.
const localCluster = "internal/localcluster"

const leader = "node/internal/coordinator"

// leaderParts are the packages in the folder leader, in the order of docs/design/architecture.md. Each may import only
// those before it.
var leaderParts = []string{
	"alert", "metrics", "recent", "byname", "replicated", "retention", "participants", "history", "deadlocks", "reports", "interactive", "census",
	"sessions", "pause", "dbwatch", "transactions", "registry", "operator",
}

// forbiddenToPart is forbidden for a part of the leader that imports another package of the node.
func forbiddenToPart(from, to string) string {
	position := func(path string) int { return slices.Index(leaderParts, strings.TrimPrefix(path, leader+"/")) }
	switch {
	case position(from) < 0:
		return "give the new part a place in leaderParts"
	case to == "node/internal/twophase":
		return ""
	case position(to) < 0:
		return "a part of the leader knows neither the Leadership nor the rest of the node"
	case position(to) > position(from):
		return "a part of the leader imports only those before it: " + strings.Join(leaderParts, ", ")
	}
	return ""
}

// forbidden says why package from may not import package to, both relative to
// the module; it is empty if it may.
func forbidden(from, to string) string {
	layer, _, _ := strings.Cut(from, "/")
	target, _, _ := strings.Cut(to, "/")
	kind := func(path string) string { return strings.Split(path+"/", "/")[1] }
	switch {
	case layer == "test", layer == "cmd" && target != "test":
		return ""
	case target == "test":
		return "tests are imported by nothing"
	case strings.HasPrefix(to, localCluster):
		return "only the program and tests start local clusters"
	case to == "fsm/fsmpb" && (layer == "rpc" || layer == "internal" || layer == "participant"):
		return "the log's format is kept apart from the wire's"
	case layer == "cluster" && to == "internal/limit": // all ports have the same limits
		return ""
	case layer == "cluster" && to == "internal/retry": // all loops back off in the same way
		return ""
	case layer == "cluster" && to == "internal/shell": // all advice is quoted in the same way
		return ""
	case from == "node" && to == "participant/agent": // a node runs agents, and knows none of their kinds
		return ""
	case strings.HasPrefix(from, leader+"/") && target == "node":
		return forbiddenToPart(from, to)
	case layer == "participant" && target == "participant" && kind(from) != kind(to) && slices.Contains(kinds, kind(to)):
		return "neither the runtime nor another kind knows a kind of participant"
	case layer != target && !slices.Contains(below[layer], target):
		return "imports point one way: " + layer + " may import " + strings.Join(below[layer], ", ") + " only"
	}
	return ""
}

func TestImportsPointOneWay(t *testing.T) {
	cmd := exec.Command("go", "list", "-e", "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...")
	cmd.Dir = root
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	relative := func(path string) string { return strings.TrimPrefix(strings.TrimPrefix(path, module), "/") }
	packages := strings.Split(strings.TrimSpace(string(out)), "\n")
	for _, line := range packages {
		paths := strings.Fields(line)
		for _, path := range paths[1:] {
			if strings.HasPrefix(path, module) {
				if why := forbidden(relative(paths[0]), relative(path)); why != "" {
					t.Errorf("%s imports %s: %s", paths[0], path, why)
				}
			}
		}
	}
	if len(packages) < 8 {
		t.Errorf("only %d packages listed", len(packages))
	}
}

func TestImportRules(t *testing.T) {
	for line, allowed := range map[string]bool{
		"test/e2e cluster": true, "cmd/concordat participant/kv": true, "cluster fsm/fsmpb": true, "internal/kvop rpc/pb": true, "participant/kv participant": true,
		"participant/kv/lock participant/kv": true, "participant/postgres participant/internal/sqlbranch": true, "participant/kv participant/internal/store": true, "node node/internal/twophase": true,
		"fsm rpc": false, "cluster rpc/pb": false, "rpc cluster": false, "rpc fsm/fsmpb": false, "participant cluster": false, "participant participant/kv": false,
		"participant/internal/sqlbranch participant/postgres": false, "participant/internal/store participant/kv": false, "participant/kv participant/postgres": false, "node participant/kv": false, "node cmd/concordat": false,
		"cmd/concordat test/support/seed": false, "node test/e2e": false, "elsewhere fsm": false,
		"internal/explain node": false, "node internal/localcluster": false, "internal/localcluster participant/schema": false,
	} {
		from, to, _ := strings.Cut(line, " ")
		if why := forbidden(from, to); (why == "") != allowed {
			t.Errorf("%s imports %s: allowed should be %v, says %q", from, to, allowed, why)
		}
	}
}

func TestOrderOfTheLeadersParts(t *testing.T) {
	for _, c := range []struct {
		from, to string
		allowed  bool
	}{
		{leader + "/transactions", leader + "/pause", true},
		{leader + "/participants", "node/internal/twophase", true},
		{leader, leader + "/operator", true},
		{"node/internal/api", leader + "/replicated", true},
		{leader + "/pause", leader + "/transactions", false},
		{leader + "/reports", leader + "/dbwatch", false},
		{leader + "/operator", leader, false},
		{leader + "/operator", "node/internal/api", false},
		{leader + "/other", leader + "/alert", false},
		{leader + "/dbwatch", "participant/postgres", false},
	} {
		if why := forbidden(c.from, c.to); (why == "") != c.allowed {
			t.Errorf("%s imports %s: allowed should be %v, says %q", c.from, c.to, c.allowed, why)
		}
	}
}
