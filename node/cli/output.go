package cli

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"unicode"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Values of -o.
const (
	formatTable = "table" // for people: not stable
	formatJSON  = "json"  // one document, indented
	formatLines = "jsonl" // one object per line
)

var formats = []string{formatTable, formatJSON, formatLines}

// output prints results in the selected format. It is the pflag.Value of -o.
type output struct {
	app    *app
	format string
}

func (a *app) outputFlag(cmd *cobra.Command) *output {
	o := &output{app: a, format: formatTable}
	cmd.Flags().VarP(o, "output", "o", "output format: table, json (one document) or jsonl (one object per line)")
	return o
}

func (o *output) String() string { return o.format }

func (o *output) Set(format string) error {
	if !slices.Contains(formats, format) {
		return fmt.Errorf("must be table, json or jsonl")
	}
	o.format = format
	return nil
}

func (o *output) Type() string { return "format" }

// isJSON reports whether the format is json or jsonl.
func (o *output) isJSON() bool { return o.format != formatTable }

// print writes value as JSON, or calls table, which need not check for write errors.
func (o *output) print(value any, table func(io.Writer)) error {
	if o.isJSON() {
		return o.encode(value)
	}
	w := bufio.NewWriter(o.app.stdout)
	table(w)
	return w.Flush() // the first error of any write
}

// message marshals to the same JSON as in the HTTP API.
type message struct{ proto.Message }

func (m message) MarshalJSON() ([]byte, error) {
	o, err := jsonform.Of(m.Message)
	if err != nil {
		return nil, err
	}
	return o.Line()
}

func messages[M proto.Message](list []M) []message {
	out := make([]message, len(list))
	for i, m := range list {
		out[i].Message = m
	}
	return out
}

// line returns a table function for print that writes one line of text.
func line(format string, args ...any) func(io.Writer) {
	return func(w io.Writer) { fmt.Fprintln(w, printable(fmt.Sprintf(format, args...))) }
}

// printList is like print, except that jsonl writes one line per item instead of value.
func printList[T any](o *output, value any, items []T, table func(io.Writer)) error {
	if o.format != formatLines {
		return o.print(value, table)
	}
	for _, item := range items {
		if err := o.encode(item); err != nil {
			return err
		}
	}
	return nil
}

// encode writes value as JSON, indented unless the format is jsonl.
func (o *output) encode(value any) error {
	enc := json.NewEncoder(o.app.stdout)
	enc.SetEscapeHTML(false)
	if o.format == formatJSON {
		enc.SetIndent("", "  ")
	}
	return enc.Encode(value)
}

// grid writes aligned columns when it is flushed.
type grid struct {
	w       *tabwriter.Writer
	columns int
}

func newGrid(w io.Writer, head ...string) *grid {
	g := &grid{w: tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)}
	if len(head) > 0 {
		g.row(head...)
	}
	return g
}

// row adds a row. It fills missing cells with dashes, because tabwriter ends a column at a short row.
func (g *grid) row(cells ...string) {
	g.columns = max(g.columns, len(cells))
	line := slices.Repeat([]string{"-"}, g.columns)
	for i, c := range cells {
		line[i] = printable(c)
	}
	_, _ = io.WriteString(g.w, strings.Join(line, "\t")+"\n") // see flush
}

// flush writes the rows. An error of the writer is returned by output.print.
func (g *grid) flush() { _ = g.w.Flush() }

// printable makes untrusted text safe for a terminal. It replaces control characters, line separators and
// bidirectional marks with spaces.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) || unicode.In(r, unicode.Bidi_Control, unicode.Zl, unicode.Zp) {
			return ' '
		}
		return r
	}, s)
}

type object = jsonform.Object

func settledName(s pb.Settled) string { return dash(explain.EnumName(s.String(), "SETTLED_")) }

func dash(s string) string { return cmp.Or(s, "-") }
