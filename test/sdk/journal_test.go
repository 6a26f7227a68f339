package sdk

import (
	"slices"
	"strings"
	"sync"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// journal records which callbacks or jobs have run.
type journal struct {
	c *C

	mu      sync.Mutex
	entries []string
}

func (j *journal) add(entry string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.entries = append(j.entries, entry)
}

// note returns a step that adds an entry.
func (j *journal) note(entry string) Step {
	return j.c.Ask(func(int, Report) []Step { j.add(entry); return nil })
}

// both adds a callback of each kind. They note "NAME committed" and "NAME rolled back".
func (j *journal) both(name string) []Step {
	return []Step{AfterCommit(j.note(name + " committed")), AfterRollback(j.note(name + " rolled back"))}
}

func (j *journal) read() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.entries)
}

// becomes asserts that exactly these have run since the last assertion, in this order.
func (j *journal) becomes(want ...string) {
	j.c.Helper()
	j.c.Eventually("these have run: "+strings.Join(want, ", "), func() bool { return len(j.read()) >= len(want) })
	Linger()

	j.mu.Lock()
	defer j.mu.Unlock()
	j.c.Check(slices.Equal(j.entries, want), "want %q, got %q", want, j.entries)
	j.entries = nil
}
