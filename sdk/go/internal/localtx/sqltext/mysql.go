package sqltext

import "strings"

// mysql is the grammar of MariaDB and MySQL.
type mysql struct{}

func (mysql) next(s *scanner) token {
	switch {
	case s.skip("#"), strings.HasPrefix(s.rest, "--") && (len(s.rest) == 2 || s.rest[2] <= ' '):
		_, s.rest, _ = strings.Cut(s.rest, "\n")
	case s.skip("/*!"), s.skip("/*M!"):
		s.takeWhile(isDigit) // the server's minimum version
		s.inExecutable = true
	case s.inExecutable && s.skip("*/"):
		s.inExecutable = false
	case s.skip("/*"):
		_, s.rest, _ = strings.Cut(s.rest, "*/")
	case s.skip("'"):
		return token{literal, s.quoted('\'', true)}
	case s.skip(`"`):
		return token{literal, s.quoted('"', true)}
	case s.skip("`"):
		return token{quotedName, s.quoted('`', false)}
	default:
		return s.unquoted()
	}
	return token{}
}

func (mysql) command(a *analysis, ts tokens) {
	switch verb, second := ts.at(0), ts.at(1); {
	case verb.is("xa"):
		a.Control = true
	case verb.is("lock"):
		a.SessionLock = true
	case verb.is("use"), verb.is("set") && !second.is("statement"):
		a.Session = true
	default:
		a.Write = true
	}
}

func (mysql) clause(a *analysis, ts tokens, i int) {
	switch before, t, after := ts.at(i-1), ts[i], ts.at(i+1); {
	case t.is("wait") && before.is("update", "mode"), t.is("innodb_lock_wait_timeout", "lock_wait_timeout") && ts[0].is("set") && after.is("=", ":"):
		a.OwnWait = true
	case t.is(":") && after.is("="), t.is("into") && after.is("@"):
		a.Session = true
	}
}

func (mysql) call(a *analysis, function string, _ tokens) {
	a.SessionLock = a.SessionLock || function == "get_lock"
}

// isPlainRead always returns false, because single statements need no savepoint in MariaDB and MySQL.
func (mysql) isPlainRead(tokens) bool { return false }

func (mysql) savepointName(name string) string { return "`" + strings.ToLower(name) + "`" }
