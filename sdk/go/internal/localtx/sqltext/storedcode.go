package sqltext

import (
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// GainAccesses adds the accesses of the triggers, routines and views that the statements in batch reach in MariaDB or
// MySQL. It reports whether they name code that locks rows.
func (t *Traits) GainAccesses(code branch.StoredCode, batch []SQL) (locks bool) {
	names := func(pattern *regexp.Regexp) bool {
		return pattern != nil && slices.ContainsFunc(batch, func(sql SQL) bool { return pattern.MatchString(sql.Text) })
	}
	locks = names(code.Locking)

	var subjects []string
	if t.Write && (code.Reading != nil || code.Gaps != nil) {
		subjects = t.reachedNames()
	}
	matches := func(pattern *regexp.Regexp) bool {
		return pattern != nil && slices.ContainsFunc(subjects, pattern.MatchString)
	}

	if matches(code.Reading) {
		t.gain(SnapshotRead)
	}
	joins := matches(code.Gaps) || !t.Write && names(code.Gaps)
	if joins {
		t.gain(JoinedWrite)
	} else if locks {
		t.gain(LockingRead)
	}
	t.PlainRead = t.PlainRead && !locks && !joins
	return locks
}

func (t *Traits) gain(access Access) {
	if !slices.Contains(t.Accesses, access) {
		t.Accesses = append(t.Accesses, access)
	}
}

// reachedNames returns a write's text without its constants, followed by each table whose triggers it may fire.
func (t Traits) reachedNames() []string {
	var text strings.Builder
	for _, ts := range t.statements {
		for _, token := range ts.withoutValues() {
			text.WriteString(token.text + " ")
		}
	}

	subjects := []string{text.String()}
	if slices.Contains(t.Accesses, JoinedWrite) {
		return slices.AppendSeq(subjects, t.Names())
	}
	for _, target := range t.Targets() {
		subjects = append(subjects, target.Table)
	}
	return subjects
}
