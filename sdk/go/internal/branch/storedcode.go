package branch

// A statement's text does not show what the functions, views and triggers that it reaches will do. The routines therefore
// return patterns for the names of those that matter to a branch. A migration can change them at any time.

import (
	"regexp"
	"strings"
	"sync/atomic"
)

// StoredCode has the patterns that begin_branch returns in MariaDB and MySQL. Each is nil if nothing matches it.
type StoredCode struct {
	// Locking matches the functions and views that lock rows. The server does not tell a session whether it holds locks,
	// so a branch that names one is prepared, which keeps its locks until the global commit.
	Locking *regexp.Regexp
	Reading *regexp.Regexp // the routines, and the tables with triggers, that read from the snapshot
	Gaps    *regexp.Regexp // those that rely on gap locks
}

// patterns caches a pool's compiled patterns.
type patterns struct{ locking, reading, gaps, notifying lastPattern }

// storedCode compiles the part of begin_branch's result that follows the receipt.
func (p *patterns) storedCode(text string) (code StoredCode, err error) {
	locking, text, _ := strings.Cut(text, "\t")
	reading, gaps, _ := strings.Cut(text, "\t")
	if code.Locking, err = p.locking.compile(locking); err != nil {
		return code, err
	}
	if code.Reading, err = p.reading.compile(reading); err != nil {
		return code, err
	}
	code.Gaps, err = p.gaps.compile(gaps)
	return code, err
}

type lastPattern struct{ compiled atomic.Pointer[regexp.Regexp] }

// compile returns nil for an empty pattern. It compiles any other only when the pattern has changed.
func (l *lastPattern) compile(pattern string) (*regexp.Regexp, error) {
	if pattern == "" {
		return nil, nil
	}

	pattern = "(?i)" + pattern
	if last := l.compiled.Load(); last != nil && last.String() == pattern {
		return last, nil
	}
	compiled, err := regexp.Compile(pattern)
	l.compiled.Store(compiled)
	return compiled, err
}

const (
	maxSentTexts  = 256
	maxSentLength = 1 << 20
)

// sentTexts has the distinct texts of a branch that may only have read. In PostgreSQL such a branch commits at once, which
// would deliver a notification from stored code. So it is prepared if a text names code that notifies, and PostgreSQL
// then refuses a pending notification.
type sentTexts struct {
	texts      map[string]bool
	length     int
	overflowed bool
}

// NoteText takes the text of an application's statement.
func (b *Branch) NoteText(text string) {
	sent := &b.Effects.sent
	if b.Dialect.Syntax != PostgresSyntax || b.Effects.ChangedRows || sent.overflowed || sent.texts[text] {
		return
	}

	if sent.length += len(text); len(sent.texts) == maxSentTexts || sent.length > maxSentLength {
		*sent = sentTexts{overflowed: true}
		return
	}
	if sent.texts == nil {
		sent.texts = map[string]bool{}
	}
	sent.texts[text] = true
}

// mayHaveNotified reports whether a statement may have named the code that pattern matches.
func (b *Branch) mayHaveNotified(pattern string) (bool, error) {
	notifying, err := b.Pool.patterns.notifying.compile(pattern)
	if notifying == nil {
		return false, err
	}

	for text := range b.Effects.sent.texts {
		if notifying.MatchString(text) {
			return true, nil
		}
	}
	return b.Effects.sent.overflowed || b.Effects.ChangedRows, nil // NoteText has not kept every text
}
