package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/jsonform"
)

// format is the pflag.Value of -o.
type format string

const (
	formatTable format = "table" // for people: not stable
	formatJSON  format = "json"  // one document, indented
	formatLines format = "jsonl" // one object per line
)

func (f *format) String() string { return string(*f) }
func (f *format) Type() string   { return "format" }

func (f *format) Set(name string) error {
	if *f = format(name); *f != formatTable && *f != formatJSON && *f != formatLines {
		return errors.New("must be table, json or jsonl")
	}
	return nil
}

// output is the result of a command in every format.
type output struct {
	value any   // for json
	lines []any // for jsonl
	text  *text // for table
	note  *text // if not nil, it is printed on stderr after the result
	err   error // the command fails with this error after it has printed the result
}

// show returns the output of one value.
func show(value any, t *text) *output { return &output{value: value, lines: []any{value}, text: t} }

// showList returns the output of a list. Its JSON form is an object with the items under key.
func showList[T any](key string, items []T, t *text) *output {
	lines := mapped(items, jsonValue)
	return &output{value: object{key: lines}, lines: lines, text: t}
}

// printing adds -o to cmd, makes it print the output of run, and returns it.
func (a *app) printing(cmd *cobra.Command, run func(args []string) (*output, error)) *cobra.Command {
	a.format = formatTable
	cmd.Flags().VarP(&a.format, "output", "o", "output format: table, json (one document) or jsonl (one object per line)")
	cmd.RunE = func(_ *cobra.Command, args []string) error { return a.print(run(args)) }
	return cmd
}

// print writes o in the selected format and returns o.err. It writes nothing if o is nil or err is not.
func (a *app) print(o *output, err error) error {
	if o == nil || err != nil {
		return err
	}
	enc := json.NewEncoder(a.stdout)
	enc.SetEscapeHTML(false)
	switch a.format {
	case formatJSON:
		enc.SetIndent("", "  ")
		err = enc.Encode(jsonValue(o.value))
	case formatLines:
		for _, item := range o.lines {
			err = cmp.Or(err, enc.Encode(jsonValue(item)))
		}
	default:
		_, err = fmt.Fprint(a.stdout, o.text)
	}
	if o.note != nil {
		fmt.Fprint(a.stderr, o.note)
	}
	return cmp.Or(err, o.err)
}

type object = jsonform.Object

// message marshals to the same JSON as in the HTTP API.
type message struct{ proto.Message }

func (m message) MarshalJSON() ([]byte, error) { return jsonform.Line(m.Message) }

// jsonValue wraps v if it is a protobuf message.
func jsonValue[T any](v T) any {
	if m, ok := any(v).(proto.Message); ok {
		return message{m}
	}
	return v
}

// mapped returns f of each item. The result is never nil, which would be null in JSON.
func mapped[T, U any](items []T, f func(T) U) []U {
	list := make([]U, len(items))
	for i, item := range items {
		list[i] = f(item)
	}
	return list
}

// errorInfo is the JSON form of an error.
type errorInfo struct {
	Reason  rpc.ErrorReason `json:"reason"` // The typed reason, such as UNREACHABLE.
	Message string          `json:"message"`
}

func errorInfoOf(err error) *errorInfo {
	e := rpc.FromError(err)
	return &errorInfo{e.Reason, e.Message}
}

// text collects lines and table rows for a terminal. It applies explain.Printable to all strings that it is given, except
// formats. Consecutive rows are aligned.
type text struct {
	content strings.Builder
	columns int // of the last header
}

// line returns a text of one line.
func line(format string, args ...any) *text { return new(text).line(format, args...) }

// table returns a text that starts with a header.
func table(names ...any) *text { return new(text).header(names...) }

func (t *text) line(format string, args ...any) *text {
	for i, arg := range args {
		if s, ok := arg.(string); ok {
			args[i] = explain.Printable(s)
		}
	}
	fmt.Fprintf(&t.content, format+"\n", args...)
	return t
}

// lines adds a line for each value that is not empty.
func (t *text) lines(format string, values ...string) *text {
	for _, value := range values {
		if value != "" {
			t.line(format, value)
		}
	}
	return t
}

func (t *text) header(names ...any) *text {
	t.columns = len(names)
	t.row(names...)
	return t
}

// withoutHeader returns the rows of a table.
func (t *text) withoutHeader() *text {
	rows := &text{columns: t.columns}
	_, rest, _ := strings.Cut(t.content.String(), "\n")
	rows.content.WriteString(rest)
	return rows
}

// row adds a row. An empty cell becomes a dash. So does a missing one, because tabwriter ends a column at a short row.
func (t *text) row(cells ...any) {
	texts := slices.Repeat([]string{"-"}, max(t.columns, len(cells)))
	for i, cell := range cells {
		texts[i] = dash(explain.Printable(fmt.Sprint(cell)))
	}
	t.content.WriteString(strings.Join(texts, "\t") + "\n")
}

func (t *text) String() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprint(w, t.content.String())
	_ = w.Flush() // writing to a Builder cannot fail
	return b.String()
}

func dash(s string) string { return cmp.Or(s, "-") }

// when returns an optional part of a text: s if the condition holds.
func when(condition bool, s string) string {
	if condition {
		return s
	}
	return ""
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func count(n uint64) string { return strconv.FormatUint(n, 10) }

func timeText(t *timestamppb.Timestamp) string { return t.AsTime().Format(time.RFC3339) }
