package promela

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/model/steps"
)

// event is a line printed by a model, such as "apply what=begin a=1 ok=0". README.md lists the kinds.
type event string

func (e event) kind() string {
	kind, _, _ := strings.Cut(string(e), " ")
	return kind
}

// text returns an argument, or "" if it is missing.
func (e event) text(key string) string {
	_, rest, _ := strings.Cut(string(e), " "+key+"=")
	value, _, _ := strings.Cut(rest, " ")
	return value
}

// number returns a numeric argument, or 0 if it is missing.
func (e event) number(key string) int {
	n, _ := strconv.Atoi(e.text(key))
	return n
}

// decisions returns, by attempt, the model's decisions that the code must match. It stops at the first election,
// because the model keeps votes across terms and the code does not (P9), and at the first late proposal, which
// the code cannot make. It skips aborts of attempts that have both votes.
func decisions(run []event) map[int]string {
	decided, votes := map[int]string{}, map[int]int{}
	for _, e := range run {
		what := e.text("what")
		switch {
		case e.kind() == "elect" || e.kind() == "late" || e.kind() == "submit" && e.text("current") == "0":
			return decided
		case e.kind() == "vote":
			votes[e.number("a")]++
		case what == "abort" && votes[e.number("a")] == 2:
		case e.kind() == "apply" && e.text("ok") != "0" && (what == "commit" || what == "abort"):
			decided[e.number("a")] = strings.ToUpper(what)
		}
	}
	return decided
}

// moves translates a model's events to a schedule for steps.Replay. It omits steps that the code takes
// automatically or cannot take. The floor model does not print when it proposes an abort, so that move directly
// follows the Submit.
func moves(model string, run []event) (list []string) {
	add := func(format string, args ...any) { list = append(list, fmt.Sprintf(format, args...)) }
	aborted := map[int]bool{}
	for _, e := range run {
		aborted[e.number("a")] = aborted[e.number("a")] || e.kind() == "apply" && e.text("what") == "abort" && e.text("ok") != "0"
	}
	floor := model == "floor"
	for _, e := range run {
		a, p, id, what := e.number("a"), e.number("p"), e.number("id"), e.text("what")
		switch kind := e.kind(); kind {
		case "submit":
			by := "submit"
			if e.text("current") == "0" {
				by = "deposed"
			}
			add("%s %d %d %d", by, a, id, e.number("digest"))
			if floor && aborted[a] {
				add("abort %d", id)
			}
		case "elect":
			add("elect %d", e.number("kept"))
		case "apply":
			if floor && what == "forget" {
				add("forget")
			}
			add("apply %s", what)
		case "arrives", "prepared", "takeover":
			add("prepare %d %d", a, p)
		case "refuse":
			add("no %d", p)
			add("prepare %d %d", a, p)
		case "vote", "ack":
			add("%s %d %d", kind, a, p)
		case "commit": // by a message, or by an inquiry
			add("commit %d %d", a, p)
			add("inquire %d", p)
		case "rollback", "tombstone":
			add("rollback %d %d", a, p)
			add("inquire %d", p)
		case "crash":
			add("crash %d", p)
		case "floor", "drop":
			add("drop 0")
		case "propose":
			switch what {
			case "abort":
				add("deadline")
			case "forget":
				add("apply finish")
				add("forget")
			}
		}
	}
	return list
}

// replayOnCode replays a run of the attempts or floor model on the product's code and fails on a violation.
func replayOnCode(t *testing.T, model string, run []event) (decided []string) {
	t.Helper()
	decided, violation := steps.Replay(map[string]int{"attempts": 2, "floor": 1}[model], moves(model, run))
	if violation != nil {
		t.Errorf("%s on the product's code: %v\n%q", model, violation, run)
	}
	return decided
}

// Until the first election, the product's code must make the same decisions as a random walk of a model.
func TestWalksOnCode(t *testing.T) {
	t.Parallel()
	seeds := 40
	if *all {
		seeds = 400
	}
	seen, compared := map[string]int{}, 0
	for _, s := range []check{
		must("attempts", "WALK MAXATT=3 MAXLATE=0"), must("attempts", "WALK CALM MAXATT=3 MAXLATE=0"),
		must("attempts", "WALK MAXATT=3 MAXLATE=1"), must("floor", "LIVE MAXATT=3"),
	} {
		w := newWorkspace(t, s.model, s.switches, true)
		for seed := 1; seed <= seeds; seed++ {
			run := w.simulate(fmt.Sprintf("-n%d", seed), "-u4000")
			for _, e := range run {
				seen[s.model+" "+e.kind()]++
			}
			decided := replayOnCode(t, s.model, run)
			for a, want := range decisions(run) {
				if a < len(decided) { // else it was never made
					compared++
					if decided[a] != want {
						t.Errorf("%s %v, seed %d: attempt %d is %s, and %s in the model\n%q", s.model, s.switches, seed, a, decided[a], want, run)
					}
				}
			}
		}
	}
	t.Logf("%d decisions compared; events: %v", compared, seen)
	for _, want := range []string{
		"attempts apply", "attempts elect", "attempts takeover", "attempts refuse", "attempts crash", "attempts tombstone", "attempts commit",
		"attempts rollback", "attempts ack", "attempts again", "attempts late", "floor drop", "floor floor", "floor commit", "floor arrives",
	} {
		if seen[want] == 0 || compared < 40 {
			t.Errorf("too little coverage: %d times %s, %d decisions", seen[want], want, compared)
		}
	}
}
