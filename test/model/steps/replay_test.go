package steps

import (
	"bytes"
	"slices"
	"strings"
	"testing"
)

// Parts of schedules, for one attempt at two participants.
const (
	begin   = "submit; apply; "
	votes0  = "prepare 0 0; prepare 0 1; vote 0 0; vote 0 1; "
	votes1  = "prepare 1 0; prepare 1 1; vote 1 0; vote 1 1; "
	commit0 = "commit 0 0; commit 0 1; ack 0 0; ack 0 1; apply; "
	commit1 = "commit 1 0; commit 1 1; ack 1 0; ack 1 1; "
	whole   = begin + votes0 + "apply; " + commit0
	// orphaned leaves the branch of attempt 0 prepared at participant 1, given up and forgotten.
	orphaned = begin + votes0 + "apply; commit 0 0; ack 0 0; waive 1; apply; apply; forget; apply; forget; apply; "
)

func moves(schedule string) []string { return strings.Split(strings.TrimSuffix(schedule, "; "), "; ") }

func TestSchedules(t *testing.T) {
	const committed, refused = "COMMIT committed committed", "ABORT refused refused"
	for name, test := range map[string]struct {
		schedule string
		attempts []string // before healing
		results  string
	}{
		"commit without faults": {whole, []string{committed}, "COMMITTING"},
		"one branch votes ABORTED": {
			begin + "no 1; prepare 0 0; prepare 0 1; vote 0 0; vote 0 1; apply; rollback 0 0; rollback 0 1", []string{refused}, "ABORTING",
		},
		"the deadline": {begin + "prepare 0 0; deadline; apply; rollback 0 0; rollback 0 1", []string{refused}, "ABORTING"},
		"the decision is dropped with its leader, and made again": {
			begin + votes0 + "elect 0; apply; " + votes0 + "apply; commit 0 0; commit 0 1", []string{committed}, "",
		},
		"the decision outlives its leader": {begin + votes0 + "elect 1; apply; apply; commit 0 0; commit 0 1", []string{committed}, ""},
		"a Begin is dropped, and its attempt never begins": {
			"submit; elect 0; apply; " + begin + "prepare 1 0; prepare 1 1", []string{"unknown none none", "undecided prepared prepared"}, "COMMITTING",
		},
		"a deposed leader makes an attempt that is never replicated": {"elect 0; apply; deposed; notice", []string{"unknown none none"}, ""},
		"a participant in doubt inquires":                            {begin + votes0 + "apply; lose 0 0; crash 0; inquire 0; inquire 1", []string{committed}, "COMMITTING"},
		"a late Prepare after the end": {
			whole + "forget; apply; prepare 0 0; crash 0; prepare 0 0", []string{committed}, "COMMITTING",
		},
		"a late Prepare after the participant forgot": {
			whole + "forget; apply; drop 0; crash 0; prepare 0 0", []string{committed}, "COMMITTING",
		},
		"a Rollback before its Prepare": {
			begin + "abort 0; apply; rollback 0 0; prepare 0 0; rollback 0 1", []string{refused}, "ABORTING ABORTING",
		},
		"an orphan is taken over": {
			orphaned + begin + votes1 + "apply; commit 1 0; commit 1 1", []string{"COMMIT committed none", committed}, "COMMITTING COMMITTING",
		},
		"an orphan has different content": {
			orphaned + "submit 0 0 1; apply; prepare 1 0; prepare 1 1; vote 1 1; apply; rollback 1 0",
			[]string{"COMMIT committed prepared", refused}, "COMMITTING ABORTING",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var trace bytes.Buffer
			x := replayMoves(Config{Seed: 1, Trace: &trace}, 2, moves(test.schedule))
			if results := strings.Join(x.results, " "); x.violation != nil || x.impossible != nil || !slices.Equal(x.before, test.attempts) || results != test.results {
				t.Errorf("%v; impossible moves: %q; attempts %q, want %q; results %q, want %q\n%s",
					x.violation, x.impossible, x.before, test.attempts, results, test.results, trace.String())
			}
		})
	}
}

// These bugs are too rare for random runs to find.
func TestSchedulesFindRareBugs(t *testing.T) {
	for bug, schedule := range map[Bug]string{
		TakeOverVolatile: orphaned + begin + votes1 + "apply; " + commit1,
		RollbackOfOther: begin + "prepare 0 0; prepare 0 1; abort 0; apply; rollback 0 0; rollback 0 1; ack 0 0; ack 0 1; apply; forget; apply; " +
			begin + "prepare 1 0; prepare 1 1; rollback 0 0; vote 1 0; vote 1 1; apply; " + commit1,
	} {
		if x := replayMoves(Config{Seed: 1}, 2, moves(schedule)); x.violation != nil {
			t.Errorf("without the bug %q: %v", bug, x.violation)
		}
		if x := replayMoves(Config{Seed: 1, Bug: bug}, 2, moves(schedule)); x.violation == nil {
			t.Errorf("%s is not found: %q", bug, x.after)
		}
	}
}
