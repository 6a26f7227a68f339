package main

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

var update = flag.Bool("update", false, "rewrite docs/reference/cli.md and the expectations of the scripts")

const referenceFile = "../../docs/reference/cli.md"

// docs/reference/cli.md matches the help of the commands.
func TestReference(t *testing.T) {
	want := reference(t)
	if *update {
		if err := os.WriteFile(referenceFile, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(referenceFile)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != want {
		t.Errorf("docs/reference/cli.md is out of date; run go test ./cmd/concordat -run TestReference -update")
	}
}

const referenceHead = `# The command line

Generated from the commands; do not edit. ` + "`concordat COMMAND --help`" + ` prints the same text.

Every command that talks to a cluster reads node addresses from ` + "`--nodes`" + `, or from the
environment variable ` + "`CONCORDAT_NODES`" + `, and defaults to 127.0.0.1:7001. Results go to stdout, everything else to stderr.
The table of ` + "`-o table`" + ` is for people and may change; the fields of ` + "`-o json`" + ` and ` + "`-o jsonl`" + ` are
[stable](#fields). A flag with a variable can also be set in a [configuration file](../operate/configuration.md).

| exit status | meaning |
|---|---|
| 0 | success, or the transaction committed |
| 1 | error |
| 2 | bad usage: nothing was changed |
| 3 | the transaction aborted |
| 4 | the cluster is unavailable, a wait timed out, or the outcome is unknown (the transaction id is printed) |

`

func reference(t *testing.T) string {
	t.Helper()
	var b strings.Builder
	b.WriteString(referenceHead)
	commands := slices.DeleteFunc(everyCommand(newRootCommand(quietApp())), (*cobra.Command).HasSubCommands)

	b.WriteString("## Commands\n\n| command | what it does |\n|---|---|\n")
	for _, cmd := range commands {
		fmt.Fprintf(&b, "| [`%s`](#%s) | %s |\n", cmd.CommandPath(), anchor(cmd.CommandPath()), cmd.Short)
	}

	common := commonFlags(commands)
	b.WriteString("\n## Common flags\n\nEach command names those that it takes.\n")
	writeFlags(&b, common)

	families := []*family{
		{title: "Flags of nodes", members: []string{"server", "cluster join", "cluster replace"}},
		{title: "Flags of agents", members: []string{"agent postgres", "agent mysql", "agent kv", "agent http"}},
	}
	for _, f := range families {
		f.findFlags(commands, common)
		fmt.Fprintf(&b, "\n## %s\n\nEach of `%s` takes all of these.\n", f.title, strings.Join(f.members, "`, `"))
		writeFlags(&b, f.flags)
	}

	for _, cmd := range commands {
		writeCommand(&b, cmd, common, families)
		writeOutput(t, &b, cmd)
	}

	b.WriteString("\n## Fields\n\nFields that can be absent are marked optional. Integers that may need more than 53 bits are decimal strings.\n")
	for _, s := range shapes() {
		fmt.Fprintf(&b, "\n### %s\n\n%s\n\n| field | type | |\n|---|---|---|\n", s.name, s.about)
		for _, f := range s.fields {
			fmt.Fprintf(&b, "| `%s` | %s | %s |\n", f.name, f.kind, strings.TrimSpace(f.about))
		}
	}
	return b.String()
}

// flagRow is a row of a table of flags. Two commands share a flag only if their rows are equal.
type flagRow struct{ name, text string }

func flagsOf(cmd *cobra.Command) (rows []flagRow) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden || f.Name == "help" {
			return
		}

		name := "--" + f.Name
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		kind, usage := pflag.UnquoteUsage(f)
		value := strings.TrimPrefix(f.DefValue, "[]")
		variable := ""
		if slices.Contains(settingsOf(cmd), f) {
			variable = "`" + variableOf(f.Name) + "`"
		}

		text := fmt.Sprintf("| `%s` | %s | %s | %s |\n", strings.TrimSpace(name+" "+kind), variable, value, strings.ReplaceAll(usage, "|", "\\|"))
		rows = append(rows, flagRow{f.Name, text})
	})
	return rows
}

// commonFlags returns the flags that at least five commands share.
func commonFlags(commands []*cobra.Command) (rows []flagRow) {
	uses := map[flagRow]int{}
	for _, cmd := range commands {
		for _, row := range flagsOf(cmd) {
			if uses[row]++; uses[row] == 5 {
				rows = append(rows, row)
			}
		}
	}
	slices.SortStableFunc(rows, func(a, b flagRow) int { return strings.Compare(a.name, b.name) })
	return rows
}

// family is a few commands that run the same kind of process, and so share most of their flags.
type family struct {
	title   string
	members []string
	flags   []flagRow // those that all members have, except the common ones
}

func (f *family) has(cmd *cobra.Command) bool { return slices.Contains(f.members, shortPath(cmd)) }

func (f *family) findFlags(commands []*cobra.Command, common []flagRow) {
	uses := map[flagRow]int{}
	for _, cmd := range commands {
		if !f.has(cmd) {
			continue
		}
		for _, row := range flagsOf(cmd) {
			if uses[row]++; uses[row] == len(f.members) && !slices.Contains(common, row) {
				f.flags = append(f.flags, row)
			}
		}
	}
}

func writeFlags(b *strings.Builder, rows []flagRow) {
	if len(rows) > 0 {
		b.WriteString("\n| flag | variable | default | |\n|---|---|---|---|\n")
	}
	for _, row := range rows {
		b.WriteString(row.text)
	}
}

// writeCommand writes a command's help and its own flags, and refers to those that it shares.
func writeCommand(b *strings.Builder, cmd *cobra.Command, common []flagRow, families []*family) {
	fmt.Fprintf(b, "\n## %s\n\n", cmd.CommandPath())
	about := cmp.Or(cmd.Long, cmd.Short+".")
	fmt.Fprintf(b, "    %s\n\n```text\n%s\n```\n\n```sh\n%s\n```\n", cmd.UseLine(), about, unindent(cmd.Example))

	var ownFamily family
	for _, f := range families {
		if f.has(cmd) {
			ownFamily = *f
		}
	}

	var own []flagRow
	var commonNames []string
	for _, row := range flagsOf(cmd) {
		switch {
		case slices.Contains(common, row):
			commonNames = append(commonNames, "`--"+row.name+"`")
		case !slices.Contains(ownFamily.flags, row):
			own = append(own, row)
		}
	}

	writeFlags(b, own)
	if ownFamily.title != "" {
		fmt.Fprintf(b, "\nIt takes all [%s](#%s).\n", strings.ToLower(ownFamily.title), anchor(ownFamily.title))
	}
	if len(commonNames) > 0 {
		fmt.Fprintf(b, "\n[Common flags](#common-flags): %s.\n", strings.Join(commonNames, ", "))
	}
}

// writeOutput names the shapes of a command's JSON, if it prints any.
func writeOutput(t *testing.T, b *strings.Builder, cmd *cobra.Command) {
	if cmd.Flags().Lookup("output") == nil {
		return
	}
	p, ok := outputs[shortPath(cmd)]
	if !ok {
		t.Errorf("%s prints JSON that is not documented: add it to outputs and shapes", cmd.CommandPath())
		return
	}
	fmt.Fprintf(b, "\n`-o json`: %s. ", link(p.shape))
	if p.lines != "" {
		fmt.Fprintf(b, "`-o jsonl`: a line for each %s.\n", link(p.lines))
	} else {
		fmt.Fprintf(b, "`-o jsonl`: the same on one line.\n")
	}
}

func link(name string) string { return "[" + name + "](#" + anchor(name) + ")" }

func anchor(heading string) string { return strings.ReplaceAll(strings.ToLower(heading), " ", "-") }

func shortPath(cmd *cobra.Command) string { return strings.TrimPrefix(cmd.CommandPath(), "concordat ") }

func unindent(s string) string { return strings.ReplaceAll(strings.TrimPrefix(s, "  "), "\n  ", "\n") }
