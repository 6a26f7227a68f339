package wire

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// An error has a stable name, such as "second-call", which is a heading in docs/reference/errors.md. Its text ends with
// that name in brackets. An error that wraps another named error takes its name, because that is the cause.

var (
	validErrorName = regexp.MustCompile(`^[a-z0-9-]{1,48}$`)

	// namedMessage matches the error of a SQL routine or an adapter module, with what the drivers add around it. Both are
	// released separately, and have only their text to carry the name.
	namedMessage = regexp.MustCompile(`(?s)^(?:ERROR: |pq: |Error \d+(?: \(\w+\))?: )?concordat: .* \[([a-z0-9-]{1,48})\](?: \([^()]*\))?$`)
)

// AsPublic stores e in the target of errors.As, if that is a concordat.Error. Package concordat sets it, because this
// package cannot import that type.
var AsPublic = func(e *Error, target any) bool { return false }

// namedError is a named error that does not fail the run by itself.
type namedError struct {
	name string
	err  error
}

// Errorf is like fmt.Errorf, but the error has a name.
func Errorf(name, format string, args ...any) error {
	err := fmt.Errorf(format, args...)
	return &namedError{cmp.Or(NameOf(err), name), err}
}

func (e *namedError) Error() string     { return withName(Unnamed(e.err), e.name) }
func (e *namedError) errorName() string { return e.name }
func (e *namedError) Unwrap() error     { return e.err }

func (e *namedError) As(target any) bool {
	return AsPublic(&Error{Name: e.name, Message: strings.TrimPrefix(Unnamed(e), "concordat: "), Causes: []error{e.err}}, target)
}

// NameOf returns the name of err, or "" if it is nil or does not come from Concordat.
func NameOf(err error) string {
	var named interface{ errorName() string } // unexported, so that no error of the application can match
	if errors.As(err, &named) {
		return named.errorName()
	}
	for ; err != nil; err = errors.Unwrap(err) {
		if match := namedMessage.FindStringSubmatch(err.Error()); match != nil {
			return match[1]
		}
	}
	return ""
}

// Unnamed returns the text of err without its name, for use in another message.
func Unnamed(err error) string {
	if name := NameOf(err); name != "" {
		return strings.ReplaceAll(err.Error(), " ["+name+"]", "")
	}
	return err.Error()
}

func withName(text, name string) string {
	if name == "" {
		return text
	}
	return text + " [" + name + "]"
}
