package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxExplainCommand(a *app) *cobra.Command {
	return a.diagnostic(&cobra.Command{
		Use:   "explain ID",
		Short: "Explain why a transaction rolled back or is stuck, and what to do",
		Long: `Explain a transaction in plain words: when it began, how each participant voted, which
participants it is waiting for, and why calls to them failed. The output ends with
commands that an operator can run.

For a recent transaction, it also says why it rolled back or was retried,
and how to avoid it. If it took a second or more, it shows where the time went.
'concordat tx list --failed' and 'concordat tx list --slower-than 1s' show the ids.
After a deadlock across databases, it names the other transaction and both databases.

If the application has chosen the id, it also describes a transaction that is still running.

Exit status: 1 if the id is unknown or may have committed in a lost history.`,
		Example: `  concordat tx explain booking-42
  concordat tx explain booking-42 -o json`,
		Args: cobra.ExactArgs(1),
	}, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		e, err := explain.Transaction(ctx, c, args[0], true)
		if err != nil {
			return nil, err
		}
		out := show(e, explanationText(e))
		if e.State == explain.Unknown || e.State == pb.State_STATE_MAY_HAVE_COMMITTED.String() {
			out.err = errReported
		}
		return out, nil
	})
}

func explanationText(e *explain.Explanation) *text {
	t := line("%s: %s", e.ID, e.Summary)
	heading := func(title string, items int) {
		if items > 0 {
			t.line("\n%s", title)
		}
	}
	field := func(name, value string) {
		if value != "" {
			t.row("  "+name, value)
		}
	}
	if e.Name+e.Caller+string(e.Ending.Result) != "" {
		t.line("")
	}
	field("name", e.Name)
	field("caller", e.Caller)
	field("result", string(e.Ending.Result))
	field("cause", e.Ending.String())
	if i := e.Interactive; i != nil {
		field("participants", strings.Join(i.Participants, ", "))
		if isReported := i.Caller != ""; isReported {
			field("duration", explain.SecondsText(i.Seconds))
			field("retries", fmt.Sprint(i.Retries))
		}

		heading("Where the time went", len(i.Time))
		for _, part := range i.Time {
			t.row("  "+part.Text, explain.SecondsText(part.Seconds))
		}

		heading("Calls in the last run", len(i.Calls))
		if i.OmittedCalls > 0 {
			t.line("  (%d earlier not shown)", i.OmittedCalls)
		}
		for _, call := range i.Calls {
			t.row("  "+call.Service, call.Result(), explain.SecondsText(call.Seconds))
		}
	}
	if heading("Its sessions, and those that wait for them", len(e.Sessions)); len(e.Sessions) > 0 {
		appendSessions(t, e.Sessions)
	}
	heading("What happened", len(e.Timeline))
	for _, m := range e.Timeline {
		at := ""
		if m.Time != nil {
			at = m.Time.Local().Format("2006-01-02 15:04:05.000")
		}
		t.row("  "+at, m.Text)
	}
	heading("What it is waiting for", len(e.Waiting))
	t.lines("  %s", mapped(e.Waiting, waitingText)...)
	if len(e.Waiting) > 0 && e.BlockedBy != "" {
		t.line("  a lock held by transaction %s", e.BlockedBy)
	}
	heading("What it is blocking", len(e.Blocks))
	for _, b := range e.Blocks {
		if b.Transaction != "" {
			t.line("  transaction %s", b.Transaction)
		} else {
			t.line("  %s at %s", b.Session, b.Participant)
		}
	}
	heading("What you can do", len(e.Advice))
	for _, advice := range e.Advice {
		t.line("  %s", advice.Text)
		t.lines("    %s", advice.Command)
	}
	return t
}

func waitingText(m explain.PendingBranch) string {
	text := fmt.Sprintf("the %s of %s", m.For, m.Participant)
	switch {
	case m.Tries == 1:
		text += ", called once"
	case m.Tries > 1:
		text += fmt.Sprintf(", called %d times", m.Tries)
	}
	text += explain.IfSet("; the last call failed: %s", m.LastError)
	switch {
	case m.NextTry != nil && *m.NextTry > 0:
		text += fmt.Sprintf("; next retry in %s", explain.SecondsText(*m.NextTry))
	case m.NextTry != nil:
		text += "; retrying now"
	}
	return text + when(m.Reachable != nil && !*m.Reachable, "; the leader cannot reach it")
}
