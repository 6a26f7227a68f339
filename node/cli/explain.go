package cli

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newTxExplainCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "explain ID",
		Short: "Explain a transaction's history, what it is waiting for and what to do",
		Long: `Explain a transaction in plain words: when it began, how each participant voted, which
participants it is waiting for, and why calls to them failed. The output ends with
commands that an operator can run. For an id that no node knows, it asks the participants
for open branches.

Exit status: 1 if the id is unknown; the output then lists the possible causes.`,
		Example: `  concordat tx explain booking-42
  concordat tx explain booking-42 -o json`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		e, err := explain.Transaction(ctx, c, args[0], true)
		if err != nil {
			return err
		}
		if err := out.print(e, func(w io.Writer) { writeExplanation(w, e) }); err != nil || e.State != explain.Unknown {
			return err
		}
		return &statusError{exitError}
	})
}

func writeExplanation(w io.Writer, e *explain.Explanation) {
	p := func(format string, args ...any) {
		for i, a := range args {
			if s, ok := a.(string); ok {
				args[i] = printable(s)
			}
		}
		fmt.Fprintf(w, format+"\n", args...)
	}
	p("%s: %s", e.ID, e.Summary)
	if len(e.Timeline) > 0 {
		p("\nWhat happened")
		g := newGrid(w)
		for _, m := range e.Timeline {
			at := ""
			if m.Time != nil {
				at = m.Time.Local().Format("2006-01-02 15:04:05.000")
			}
			g.row("  "+at, m.Text)
		}
		g.flush()
	}
	if len(e.Waiting) > 0 {
		p("\nWhat it waits for")
		for _, m := range e.Waiting {
			p("  %s", waitingText(m))
		}
		if e.BlockedBy != "" {
			p("  a lock of transaction %s", e.BlockedBy)
		}
	}
	if len(e.Blocks) > 0 {
		p("\nWhat it blocks")
		for _, b := range e.Blocks {
			if b.Transaction != "" {
				p("  transaction %s", b.Transaction)
			} else {
				p("  %s at %s", b.Session, b.Participant)
			}
		}
	}
	if len(e.Advice) > 0 {
		p("\nWhat can be done")
		for _, a := range e.Advice {
			p("  %s", a.Text)
			if a.Command != "" {
				p("    %s", a.Command)
			}
		}
	}
}

func waitingText(m explain.PendingBranch) string {
	text := fmt.Sprintf("the %s of %s", m.For, m.Participant)
	switch {
	case m.Tries == 1:
		text += ", called once"
	case m.Tries > 1:
		text += fmt.Sprintf(", called %d times", m.Tries)
	}
	if m.LastError != "" {
		text += "; the last call failed: " + m.LastError
	}
	switch {
	case m.NextTry != nil && *m.NextTry > 0:
		text += fmt.Sprintf("; next retry in %s", explain.SecondsText(*m.NextTry))
	case m.NextTry != nil:
		text += "; retrying now"
	}
	if m.Reachable != nil && !*m.Reachable {
		text += "; the leader cannot reach it"
	}
	return text
}
