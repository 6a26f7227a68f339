package sqltext

import (
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// This file finds the settings that a statement changes with SET, RESET or set_config, and whether each change applies
// to the transaction or to the session. The library needs this information to restore the settings, so that a role or
// tenant does not leak into other work on the same connection.

// ChangesSettings reports whether the statement changes a setting, whether or not its name is known.
func (t Traits) ChangesSettings() bool {
	return len(t.LocalSettings) > 0 || len(t.SessionSettings) > 0 || t.UnknownSetting || t.UnknownSessionSetting
}

// set analyzes PostgreSQL's SET or RESET.
func (a *analysis) set(statement tokens) {
	ts := statement.from(1)
	local := false

	// A leading LOCAL or SESSION specifies the scope, except in SET SESSION AUTHORIZATION and in a name such as
	// session.user_id.
	if hasScope := ts.at(0).is("local", "session") && !ts.at(1).is("authorization", "."); hasScope {
		local = ts[0].is("local")
		ts = ts[1:]
	}

	// The name is usually the next word. It can also be dotted, as in app.tenant, or implied by special syntax.
	name := ts.at(0).name()
	switch {
	case ts.at(1).is("."):
		for ; ts.at(1).is("."); ts = ts.from(2) {
			name += "." + ts.at(2).name()
		}
	case ts.at(1).is("&"): // U&"…" may contain escapes
		name = ""
	case ts.cut("transaction"):
		a.Write = true
		return
	case ts.cut("constraints"):
		a.Write = true
		a.setConstraints(ts)
		return
	case ts.cut("session", "authorization"):
		name = "session_authorization"
	case ts.cut("time", "zone"):
		name = "timezone"
	case ts.cut("schema"):
		name = "search_path"
	case ts.cut("names"):
		name = "client_encoding"
	case ts.cut("xml", "option"):
		name = "xmloption"
	case ts.cut("characteristics"), ts.cut("session", "characteristics"): // sets the defaults for later transactions
		for _, mode := range []string{"isolation", "read_only", "deferrable"} {
			a.setting("default_transaction_"+mode, local)
		}
		return
	}
	a.setting(name, local)

	if name == "lock_timeout" {
		a.lockTimeout(statement[0].is("reset") || noLimit.MatchString(ts.from(2).text()))
	}
}

// noLimit matches the values with which an application gives up its own lock_timeout in PostgreSQL.
var noLimit = regexp.MustCompile(`^\s*(default|[0.]+\s*[a-z]*)\s*$`)

// lockTimeout records a change of the session's lock timeout, to its default or to a limit of the application.
func (a *analysis) lockTimeout(isDefault bool) {
	a.DefaultWait = isDefault
	a.OwnWait = a.OwnWait || !isDefault
}

// isolation records the isolation level that a SET statement specifies, either with ISOLATION LEVEL or by assigning to
// a setting such as transaction_isolation.
func (a *analysis) isolation(ts tokens) {
	for i, t := range ts {
		switch value := ts.at(i + 2); { // the token after "=" or TO
		case t.is("isolation"):
			mode, _ := transactionMode(ts[i:min(i+4, len(ts))]) // no level has more than two words
			a.Isolation = mode.Isolation
		case t.is("default_transaction_isolation", "transaction_isolation", "tx_isolation") && (value.kind == literal || value.is("serializable")):
			a.Isolation = strings.ToUpper(strings.ReplaceAll(value.text, "-", " "))
		}
	}
}

// setConfig analyzes the arguments of set_config(name, value, is_local).
func (a *analysis) setConfig(arguments []tokens) {
	var name, isLocal string
	if len(arguments) == 3 {
		name = a.constant(arguments[0])
		isLocal = a.constant(arguments[2])
	}
	if name == "lock_timeout" {
		a.lockTimeout(noLimit.MatchString(a.constant(arguments[1])))
	}

	switch isLocal {
	case "true", "t", "on", "yes", "y", "1":
		a.setting(name, true)
	case "false", "f", "off", "no", "n", "0":
		a.setting(name, false)
	default: // the scope is computed at run time, so assume that both the session and the transaction are affected
		a.Session = true
		a.UnknownSetting = true
	}
}

// setting records a change to one setting, for the transaction if local is true and for the session otherwise. name is
// empty if the SQL does not reveal it.
func (a *analysis) setting(name string, local bool) {
	a.Session = a.Session || !local

	switch {
	case !validSetting(name):
		a.UnknownSetting = a.UnknownSetting || local
		a.UnknownSessionSetting = a.UnknownSessionSetting || !local
	case local:
		a.LocalSettings = append(a.LocalSettings, name)
	default:
		a.SessionSettings = append(a.SessionSettings, name)
	}
}

// overlap reports whether two lists have a name in common.
func overlap(names, others []string) bool {
	if len(names) == 0 {
		return false
	}
	isListed := make(map[string]bool, len(names))
	for _, name := range names {
		isListed[name] = true
	}
	return slices.ContainsFunc(others, func(name string) bool { return isListed[name] })
}

// validSetting reports whether a setting's name is safe to embed in an SQL literal.
func validSetting(name string) bool {
	return name != "" && strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789_.$") == ""
}

// constant returns the value of a literal or parameter in lower case, or "" for any other expression.
func (a *analysis) constant(expression tokens) string {
	hasCast := len(expression) == 4 && expression[1].is(":") && expression[2].is(":") // as in $1::text
	if len(expression) != 1 && !hasCast {
		return ""
	}

	switch t := expression[0]; {
	case t.kind == literal, t.is("true", "false"):
		return strings.ToLower(t.text)
	case t.kind == parameter:
		position, _ := strconv.Atoi(t.text)
		switch value := a.argument(position).(type) {
		case string, bool:
			return strings.ToLower(fmt.Sprint(value))
		}
	}
	return ""
}

// argument returns the value of $position, or nil. pgx accepts options such as a QueryExecMode before the real
// arguments, even through database/sql, so any leading options are skipped.
func (a *analysis) argument(position int) any {
	args := a.args
	for len(args) > 0 && args[0] != nil && strings.HasPrefix(reflect.TypeOf(args[0]).String(), "pgx.") {
		args = args[1:]
	}

	if position < 1 || position > len(args) {
		return nil
	}
	return args[position-1]
}

// setConstraints reports SET CONSTRAINTS as a setting, so that the routines can first deal with the deferred triggers of
// earlier local transactions, and restore the modes at the local commit. ts starts after the first two words.
func (a *analysis) setConstraints(ts tokens) {
	switch {
	case ts.at(len(ts) - 1).is("deferred"):
		a.setting("concordat.deferred_constraints", true)
	case !ts.at(len(ts) - 1).is("immediate"):
	case ts.at(0).is("all"):
		a.setting("concordat.all_constraints", true)
	default:
		a.setting("concordat.named_constraints", true)
	}
}
