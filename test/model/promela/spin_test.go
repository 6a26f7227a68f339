package promela

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/test/debian"
)

// tools installs spin and gcc if they are missing.
var tools = sync.OnceValue(func() error {
	return errors.Join(debian.Need("spin", "spin"), debian.Need("gcc", "gcc", "libc6-dev"))
})

// workspace is a temporary directory with a copy of one model.
type workspace struct {
	t     *testing.T
	dir   string
	model string // the file
	flags []string
}

func newWorkspace(t *testing.T, model string, flags ...string) *workspace {
	t.Helper()
	w := &workspace{t, t.TempDir(), model + ".pml", flags}
	text, err := os.ReadFile(w.model)
	if err = errors.Join(tools(), err, os.WriteFile(w.dir+"/"+w.model, text, 0o600)); err != nil {
		t.Fatal(err)
	}
	// spin silently ignores a misspelled flag.
	for _, flag := range flags {
		if name, _, _ := strings.Cut(strings.TrimPrefix(flag, "-D"), "="); !strings.Contains(string(text), name) {
			t.Fatalf("%s has no %s", w.model, name)
		}
	}
	return w
}

// run returns the output of a program. It ignores the exit status, because spin and pan report results only in
// their output.
func (w *workspace) run(name string, args ...string) string {
	w.t.Helper()
	cmd := exec.CommandContext(w.t.Context(), name, args...)
	cmd.Dir = w.dir
	out, err := cmd.CombinedOutput()
	if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || !exit.Exited()) {
		w.t.Fatalf("%s, %s %v: %v: %s", name, w.model, w.flags, err, out)
	}
	return string(out)
}

// simulate runs a simulation with spin and returns its events.
func (w *workspace) simulate(args ...string) (list []event) {
	w.t.Helper()
	for line := range strings.Lines(w.run("spin", append(slices.Concat(args, w.flags), w.model)...)) {
		line = strings.TrimSpace(line)
		if text, ok := strings.CutPrefix(line, "EV "); ok {
			list = append(list, event(text))
		} else if strings.Contains(line, "START OF CYCLE") {
			list = append(list, "forever") // the following events, if any, repeat forever
		}
	}
	return list
}

// search is one run of the model checker.
type search struct {
	model string
	flags []string
	// claim is a liveness claim, checked under weak fairness; empty: assertions
	// and end states.
	claim string
	// shortest requests a shortest counter-example (for a claim, a short one), which takes more memory.
	shortest bool
	// large compiles the verifier with optimization.
	large bool
}

// result is the result of a search.
type result struct {
	output string
	// errors is the number of errors; a search stops at the first.
	errors int
	// incomplete is the reason why the search was not exhaustive, or empty.
	incomplete string
	// found is the kind of violation.
	found string
	trail []event
}

// holds reports whether everything was searched and nothing found.
func (r result) holds() bool { return r.errors == 0 && r.incomplete == "" }

func (s search) run(t *testing.T) (r result) {
	t.Helper()
	flags := s.flags
	if s.shortest {
		flags = append([]string{"-DTRACE"}, flags...)
	}
	w := newWorkspace(t, s.model, flags...)
	// Exceeding the depth limit makes a search incomplete. Claims are searched depth first, so increasing limits
	// are used to get a short counter-example.
	build, depths := []string{"-w", "-o", "pan", "pan.c", "-DCOLLAPSE", "-DMEMLIM=8192", "-O0"}, []string{"2000000"}
	options := []string{"-w20"}
	if s.large {
		build = append(build, "-O2")
	}
	switch {
	case s.claim != "":
		build, options = append(build, "-DNFAIR=4"), append(options, "-a", "-f", "-N", s.claim)
		if s.shortest {
			depths = []string{"400", "4000"}
		}
	case s.shortest:
		build = append(build, "-DSAFETY", "-DNOCLAIM", "-DBFS")
	default:
		build = append(build, "-DSAFETY", "-DNOCLAIM")
	}
	out := w.run("spin", append(append([]string{"-a"}, flags...), w.model)...) + w.run("gcc", build...)
	if strings.Contains(out, "rror:") {
		t.Fatal(out)
	}
	for _, depth := range depths {
		var err error
		if r, err = parsePanOutput(w.run("./pan", append([]string{"-m" + depth}, options...)...)); err != nil {
			t.Fatal(err)
		}
		if r.errors > 0 {
			break
		}
	}
	if r.errors > 0 && s.shortest {
		r.trail = w.simulate("-t", "-T") // replays pan's trail file
	}
	return r
}

var (
	endLines  = regexp.MustCompile(`(?s)errors: (\d+)\n.*\d+ states, stored`)
	foundLine = regexp.MustCompile(`pan:1: (assertion violated|invalid end state|acceptance cycle|non-progress cycle)`)
	// pan's messages for an incomplete search.
	incompleteLine = regexp.MustCompile(`(?i)max search depth too small|search not completed|out of memory|reached -DMEMLIM|hash table full|too small|aborting`)
)

// parsePanOutput parses the verifier's output. It returns an error if the summary is missing.
func parsePanOutput(out string) (r result, err error) {
	end := endLines.FindStringSubmatch(out)
	if end == nil {
		return r, fmt.Errorf("pan's output has no summary: %s", out)
	}
	r = result{output: out, incomplete: incompleteLine.FindString(out)}
	if m := foundLine.FindStringSubmatch(out); m != nil {
		r.found = m[1]
	}
	r.errors, err = strconv.Atoi(end[1])
	return r, err
}
