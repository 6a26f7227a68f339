//go:build soak

package promela

import (
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// tools returns an error if spin or a C compiler is missing.
var tools = sync.OnceValue(func() error {
	return errors.Join(skip.NeedsProgram("spin", "spin"), skip.NeedsProgram("gcc", "gcc", "libc6-dev"), skip.NeedsProgram("tcc", "tcc", "libc6-dev"))
})

// workspace is a temporary directory with one model, preprocessed as model.pml.
type workspace struct {
	t   *testing.T
	dir string
}

// newWorkspace preprocesses a model with the switches. With trace, the model prints its events.
func newWorkspace(t *testing.T, model string, switches []string, trace bool) *workspace {
	t.Helper()
	w := &workspace{t, t.TempDir()}
	text, err := os.ReadFile(model + ".pml")
	if err = errors.Join(tools(), err, os.WriteFile(w.dir+"/source.pml", text, 0o600)); err != nil {
		t.Fatal(err)
	}
	args := []string{"-std=gnu99", "-E", "-x", "c", "-o", "model.pml", "source.pml"} // as spin would
	if trace {
		args = append(args, "-DTRACE")
	}
	for _, s := range switches {
		if name, _, _ := strings.Cut(s, "="); !strings.Contains(string(text), name) { // gcc ignores a misspelled switch
			t.Fatalf("%s.pml has no %s", model, name)
		}
		args = append(args, "-D"+s)
	}
	w.build("gcc", args...)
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
		w.t.Fatalf("%s %v: %v: %s", name, args, err, out)
	}
	return string(out)
}

// build runs a compiler, which must report no error.
func (w *workspace) build(name string, args ...string) {
	w.t.Helper()
	if out := w.run(name, args...); strings.Contains(out, "rror:") {
		w.t.Fatal(out)
	}
}

// trail returns the events of the counter-example that the search has found.
func (w *workspace) trail() (list []string) {
	w.t.Helper()
	for line := range strings.Lines(w.run("spin", "-t", "-Pcat", "-T", "model.pml")) {
		line = strings.TrimSpace(line)
		if text, ok := strings.CutPrefix(line, "EV "); ok {
			list = append(list, text)
		} else if strings.Contains(line, "START OF CYCLE") {
			list = append(list, "forever") // the following events, if any, repeat forever
		}
	}
	return list
}

// search builds and runs the verifier, and returns its output. A counter-example is a shortest one, or for a claim
// a short one.
func (w *workspace) search(c check) (out string) {
	w.t.Helper()
	compiler := "gcc"
	compile := []string{"-w", "-o", "pan", "pan.c", "-DMEMLIM=8192"}
	options := []string{"-n", "-w20"}
	depths := []string{"-m20000"} // a search that exceeds the depth is incomplete
	switch c.size {
	case small:
		compiler = "tcc" // gcc would take longer than the search
	case large:
		compile = append(compile, "-O1")
		depths = []string{"-m2000000"}
	case huge:
		compile = append(compile, "-O2", "-DCOLLAPSE") // compressed states need less memory and more time
		depths = []string{"-m2000000"}
	}
	switch {
	case c.claim != "":
		compile = append(compile, "-DNFAIR=4")
		options = append(options, "-a", "-f", "-N", c.claim)
		if c.want != holds { // claims are searched depth first
			depths = []string{"-m400", "-m4000"}
		}
	case c.want != holds:
		compile = append(compile, "-DSAFETY", "-DNOCLAIM", "-DBFS")
	default:
		compile = append(compile, "-DSAFETY", "-DNOCLAIM")
	}
	w.build("spin", "-a", "-Pcat", "model.pml")
	w.build(compiler, compile...)
	for _, depth := range depths {
		if out = w.run("./pan", append(options, depth)...); foundLine.MatchString(out) {
			break
		}
	}
	return out
}

var (
	endLines  = regexp.MustCompile(`(?s)errors: (\d+)\n.*\d+ states, stored`)
	foundLine = regexp.MustCompile(`pan:1: (assertion violated|invalid end state|acceptance cycle)`)
	// pan's messages for an incomplete search.
	incompleteLine = regexp.MustCompile(`(?i)search not completed|out of memory|reached -DMEMLIM|hash table full|too small|aborting`)
)

// parsePanOutput returns the error that the verifier found, or holds after an exhaustive search without errors.
func parsePanOutput(out string) (want, error) {
	end := endLines.FindStringSubmatch(out)
	found := foundLine.FindStringSubmatch(out)
	switch {
	case end == nil:
		return "", errors.New("pan's output has no summary")
	case found != nil:
		return want(found[1]), nil
	case end[1] != "0":
		return "", errors.New("pan reports an unknown kind of error")
	case incompleteLine.MatchString(out):
		return "", errors.New("the search is incomplete")
	}
	return holds, nil
}
