package branch

import "regexp"

// In MariaDB and MySQL, a stored function can lock rows in a statement that looks like a plain read, and the server does
// not tell a session whether it holds locks. So begin_branch returns a pattern for the names of such functions and of the
// views that call them. A branch that names one is prepared, which keeps its locks until the global commit.

// compileLockingCode returns nil for an empty pattern. It compiles any other only when the pattern has changed.
func (p *Pool) compileLockingCode(pattern string) (*regexp.Regexp, error) {
	if pattern == "" {
		return nil, nil
	}

	pattern = "(?i)" + pattern
	if last := p.lockingCode.Load(); last != nil && last.String() == pattern {
		return last, nil
	}
	compiled, err := regexp.Compile(pattern)
	p.lockingCode.Store(compiled)
	return compiled, err
}

// NoteRead takes the text of a statement that looks like a read.
func (b *Branch) NoteRead(text string) {
	if p, ok := b.protocol.(*mysqlProtocol); ok && p.lockingCode != nil && !b.Effects.namedLockingCode {
		b.Effects.namedLockingCode = p.lockingCode.MatchString(text)
	}
}
