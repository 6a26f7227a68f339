package failpoint

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite test/crash/POINTS.md")

const tableFile = root + "/test/crash/POINTS.md"

func TestTable(t *testing.T) {
	want := table()
	if *update {
		if err := os.WriteFile(tableFile, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(tableFile)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != want {
		t.Error("test/crash/POINTS.md is out of date: go test ./test/support/failpoint -run TestTable -update")
	}
}

const tableHead = `# Crash points

Generated from the list in ` + "`test/support/failpoint`" + `; do not edit.

A crash kills a process with SIGKILL. ` + "`test/crash`" + ` crashes every process at every point
that it reaches, one at a time (` + "`make soak PARTS=crash`" + `), and in random pairs. After each crash it restarts the process
and checks that:

- every outcome that a client received is unchanged and matches the data of every participant;
- a transaction whose client received no outcome has the same outcome everywhere;
- nothing was aborted because a node died;
- no branch is in doubt, no lock is held, and the nodes' states are equal, byte for byte, at the same index;
- later transactions commit.

The last column gives the expected state for each point. The points are not in the product's source; the tests insert them
with a build overlay. To show that the list is complete, a test traces the system calls of every process while a
transaction runs, and each write, sync, rename, link and removal of a file, and each message at either end, must lie
between two points.

The agents for PostgreSQL and MariaDB have the participant's points, too. ` + "`TestWindows`" + ` in ` + "`test/databases`" + ` holds a branch
there, or in a PREPARE or COMMIT that is blocked in the database, and kills the database, the agent or the leader meanwhile.

The points of the role *agent*, and of the calls *settle*, *outcomes* and *release*, belong to [interactive transactions](../../docs/design/interactive-protocol.md).
They are crashed with PostgreSQL. Afterwards, a refused run must still be refused, no marker may be left, and no heuristic may be reported.

A node that starts counts as a follower. The first part of a point's name identifies the process: candidate and
voter are nodes in an election, dialer and listener two nodes in a handshake. *Send* and *answer* are the caller's view of a
call, *receive* and *answer* the view of the other end.

Read-only calls and operator commands have no points; see the last table.
`

func table() string {
	var b strings.Builder
	b.WriteString(tableHead)
	points := Points()
	crashes := 0
	for _, p := range points {
		crashes += len(p.Roles)
	}
	fmt.Fprintf(&b, "\n%d points; %d crashes, since some are reached by leaders and by followers.\n", len(points), crashes)
	for _, kind := range []Kind{Durable, Message} {
		fmt.Fprintf(&b, "\n## Every %s\n\n| point | process | where it is | after a crash there |\n|---|---|---|---|\n", kind)
		for _, p := range points {
			if p.Kind == kind {
				fmt.Fprintf(&b, "| `%s` | %s | %s | %s |\n", p.Name, strings.Join(p.Roles, ", "), p.Meaning, p.Holds)
			}
		}
	}
	fmt.Fprintf(&b, "\n## Calls without points\n\n| method | why |\n|---|---|\n")
	for _, e := range Exempt {
		fmt.Fprintf(&b, "| `%s` | %s |\n", e.Method, e.Reason)
	}
	return b.String()
}
