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

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
)

var update = flag.Bool("update", false, "rewrite docs/reference/cli.md, json.md and the expectations of the scripts")

// The generated pages match the help and the output of the commands.
func TestReference(t *testing.T) {
	for page, want := range map[string]string{"docs/reference/cli.md": reference(t), "docs/reference/json.md": jsonReference()} {
		if *update {
			if err := os.WriteFile("../../"+page, []byte(want), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		got, err := os.ReadFile("../../" + page)
		if err != nil {
			t.Fatal(err)
		}
		if string(got) != want {
			t.Errorf("%s is out of date; run go test ./cmd/concordat -run TestReference -update", page)
		}
	}
}

const referenceHead = `# The command line

This page lists the commands and their flags. It is generated; do not edit.
**For what a command does in detail, and for examples, run ` + "`concordat COMMAND --help`" + `.**

Results go to stdout, everything else to stderr. Tables are for people and may change; the [fields](json.md) of JSON change only with an upgrade step in the changelog.
A flag that has an environment variable can also be set in a [configuration file](../operate/configuration.md).

| exit status | meaning |
|---|---|
| 0 | success, or the transaction committed |
| 1 | error |
| 2 | bad usage: nothing was changed |
| 3 | the transaction aborted |
| 4 | the cluster is unavailable, a wait timed out, or the outcome is unknown (the transaction id is printed) |
| 5 | survey has findings, or database check has only warnings |
| 6 | database check has found something that setup would refuse |

`

func reference(t *testing.T) string {
	t.Helper()
	var b strings.Builder
	b.WriteString(referenceHead)
	commands := slices.DeleteFunc(config.EveryCommand(newRootCommand(quietApp())), isGroup)

	b.WriteString("## Commands\n\nThe last column names what `-o json` prints. A second name is that of each line of `-o jsonl`.\n\n")
	b.WriteString("| command | what it does | JSON |\n|---|---|---|\n")
	shared := sharedFlags(commands)
	for _, cmd := range commands {
		name := "`" + synopsis(cmd) + "`"
		if len(ownFlags(cmd, shared)) > 0 {
			name = "[" + name + "](#" + anchor(cmd.CommandPath()) + ")"
		} else if g := groupOf(cmd, shared); g != nil {
			name = "[" + name + "](#" + anchor(g.title) + ")"
		}
		fmt.Fprintf(&b, "| %s | %s | %s |\n", name, cmd.Short, outputLinks(t, cmd))
	}

	for _, g := range shared {
		fmt.Fprintf(&b, "\n## %s\n\n%s\n", g.title, g.about())
		writeFlags(&b, g.flags)
	}

	b.WriteString("\n## Flags of single commands\n")
	for _, cmd := range commands {
		if own := ownFlags(cmd, shared); len(own) > 0 {
			fmt.Fprintf(&b, "\n### %s\n", cmd.CommandPath())
			if g := groupOf(cmd, shared); g != nil {
				fmt.Fprintf(&b, "\nIt also takes the [%s](#%s).\n", strings.ToLower(g.title[:1])+g.title[1:], anchor(g.title))
			}
			writeFlags(&b, own)
		}
	}
	return b.String()
}

const jsonHead = `# JSON output

This page lists the fields of the JSON that [the commands](cli.md#commands) print. It is generated; do not edit.

Fields that can be absent are marked optional. Integers that may need more than 53 bits are decimal strings.
`

func jsonReference() string {
	var b strings.Builder
	b.WriteString(jsonHead)
	for _, s := range shapes() {
		writeShape(&b, s)
	}
	return b.String()
}

// synopsis returns a command with its positional arguments.
func synopsis(cmd *cobra.Command) string {
	text := shortPath(cmd)
	for _, word := range strings.Fields(cmd.Use)[1:] {
		if word == "|" || strings.HasPrefix(strings.TrimPrefix(word, "["), "-") {
			break
		}
		text += " " + word
	}
	return inCell(text)
}

// flagRow is a row of a table of flags. Two commands share a flag only if their rows are equal.
type flagRow struct{ name, text string }

func flagsOf(cmd *cobra.Command) (rows []flagRow) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden || f.Name == "help" {
			return
		}

		kind, usage := pflag.UnquoteUsage(f)
		name := strings.TrimSpace("--" + f.Name + " " + kind)
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		name = "`" + name + "`"
		if slices.Contains(config.SettingsOf(cmd), f) {
			name += "<br>`" + config.VariableOf(f.Name) + "`"
		}
		if isZero := slices.Contains([]string{"", "[]", "false", "0", "0s"}, f.DefValue); !isZero {
			usage += " (default: " + f.DefValue + ")"
		}

		text := fmt.Sprintf("| %s | %s |\n", name, inCell(usage))
		rows = append(rows, flagRow{f.Name, text})
	})
	return rows
}

// flagGroup is flags that several commands share. The page lists them once.
type flagGroup struct {
	title   string
	members []string // the commands that all have the flags; none for the common flags
	flags   []flagRow
}

func (g *flagGroup) about() string {
	if g.members == nil {
		return "Many commands take these. The help of a command lists those that it takes."
	}
	return "These are for `" + strings.Join(g.members, "`, `") + "`."
}

// sharedFlags returns the groups of flags. A flag is common if at least five commands have it.
func sharedFlags(commands []*cobra.Command) []*flagGroup {
	groups := []*flagGroup{
		{title: "Common flags"},
		{title: "Flags of nodes", members: []string{"server", "cluster replace"}},
		{title: "Flags of agents", members: []string{"agent postgres", "agent mysql", "agent kv", "agent http"}},
	}
	for _, g := range groups {
		uses := map[flagRow]int{}
		var found []flagRow
		for _, cmd := range commands {
			if g.members != nil && !slices.Contains(g.members, shortPath(cmd)) {
				continue
			}
			for _, row := range ownFlags(cmd, groups) {
				if uses[row]++; uses[row] == cmp.Or(len(g.members), 5) {
					found = append(found, row)
				}
			}
		}
		g.flags = slices.SortedStableFunc(slices.Values(found), func(a, b flagRow) int { return strings.Compare(a.name, b.name) })
	}
	return groups
}

// groupOf returns the group that has the command as a member, or nil.
func groupOf(cmd *cobra.Command, groups []*flagGroup) *flagGroup {
	for _, g := range groups {
		if slices.Contains(g.members, shortPath(cmd)) {
			return g
		}
	}
	return nil
}

// ownFlags returns the flags of a command that are neither common nor those of its group.
func ownFlags(cmd *cobra.Command, groups []*flagGroup) []flagRow {
	shared := groups[0].flags
	if g := groupOf(cmd, groups); g != nil {
		shared = slices.Concat(shared, g.flags)
	}
	return slices.DeleteFunc(flagsOf(cmd), func(row flagRow) bool { return slices.Contains(shared, row) })
}

func writeFlags(b *strings.Builder, rows []flagRow) {
	b.WriteString("\n| flag | meaning |\n|---|---|\n")
	for _, row := range rows {
		b.WriteString(row.text)
	}
}

// outputLinks names the shapes of a command's JSON, if it prints any.
func outputLinks(t *testing.T, cmd *cobra.Command) string {
	p, documented := outputs[shortPath(cmd)]
	switch {
	case cmd.Flags().Lookup("output") == nil:
		return ""
	case !documented:
		t.Errorf("%s prints JSON that is not documented: add it to outputs and shapes", cmd.CommandPath())
		return ""
	case p.lines == "":
		return linkFromCommands(p.shape)
	}
	return linkFromCommands(p.shape) + ", " + linkFromCommands(p.lines)
}

// writeShape lists the fields of a shape. Fields without a description share a line if they have the same type.
func writeShape(b *strings.Builder, s shape) {
	fmt.Fprintf(b, "\n## %s\n\n%s\n\n", s.name, s.about)
	var lines []field
	for _, f := range s.fields {
		f.name = "`" + f.name + "`"
		undescribed := strings.TrimSuffix(f.about, optional) == ""
		if i := slices.IndexFunc(lines, func(l field) bool { return l.kind == f.kind && l.about == f.about }); undescribed && i >= 0 {
			lines[i].name += ", " + f.name
		} else {
			lines = append(lines, f)
		}
	}

	for _, l := range lines {
		about, isOptional := strings.CutSuffix(l.about, optional)
		if isOptional {
			l.kind += "; optional"
		}
		if about != "" {
			about = ": " + about
		}
		fmt.Fprintf(b, "- %s (%s)%s\n", l.name, l.kind, about)
	}
}

func inCell(text string) string { return strings.ReplaceAll(text, "|", "\\|") }

func linkFromCommands(name string) string { return "[" + name + "](json.md#" + anchor(name) + ")" }

func anchor(heading string) string { return strings.ReplaceAll(strings.ToLower(heading), " ", "-") }

func shortPath(cmd *cobra.Command) string { return strings.TrimPrefix(cmd.CommandPath(), "concordat ") }
