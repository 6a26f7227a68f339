package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxWatchCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "watch [ID]",
		Short: "Show state changes of transactions as they happen",
		Long: `Show state changes of transactions as they happen. If the connected node fails, the
command continues at another node without missing or repeating a change.

With an ID, it shows that transaction's current state, waiting for it to begin if needed,
and exits when it has finished. Exit status: 0 committed; 3 aborted; 4 not finished
within --timeout.

Ctrl-C exits with status 0 and prints a token for --resume on stderr. With -o json or
jsonl, each event is a separate object.`,
		Example: `  concordat tx watch
  concordat tx watch booking-42 --timeout 30s
  concordat tx watch --state aborting,aborted --participant seats
  concordat tx watch --existing -o jsonl`,
		Args: cobra.MaximumNArgs(1),
	}
	a.clientFlags(cmd)
	w := &watch{app: a}
	req := &pb.WatchRequest{}
	flags := cmd.Flags()
	states := flags.StringSlice("state", nil, "only changes to these states: "+stateNames)
	flags.StringVar(&req.Participant, "participant", "", "only transactions with a branch at this participant")
	flags.BoolVar(&req.Existing, "existing", false, "first show the transactions that are currently unfinished (implied by --until-finished)")
	flags.StringVar(&req.Resume, "resume", "", "continue after the event with this token, printed by an earlier watch at any node")
	flags.BoolVar(&w.untilFinished, "until-finished", false, "exit when transaction ID has finished (default true with an ID)")
	flags.DurationVar(&w.timeout, "timeout", 0, "how long to watch (default: no limit)")
	return a.printing(cmd, func(args []string) (_ *output, err error) {
		req.Id = optionalArg(args)
		w.untilFinished = w.untilFinished || len(args) == 1 && !flags.Changed("until-finished")
		req.States, err = parseStates(*states, stateNames)
		switch {
		case err != nil:
			return nil, err
		case w.untilFinished && req.GetId() == "":
			return nil, usageErrorf("--until-finished requires a transaction ID")
		case w.timeout < 0:
			return nil, usageErrorf("--timeout must not be negative, got %s", w.timeout)
		case w.untilFinished: // filter locally, so that the final state always arrives
			w.shown = req.States
			req.States = nil
			req.Existing = true
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			if _, err := c.Status(ctx, ""); err != nil { // fail within --deadline if no node is reachable
				return nil, err
			}
			if req.GetId() != "" { // the watch itself would only stay silent
				if _, err := c.Get(ctx, &pb.GetRequest{Id: req.GetId(), Stale: true}); rpc.ReasonOf(err) == rpc.ReasonMayHaveCommitted {
					fmt.Fprint(a.stderr, line("concordat: warning: %s", err.Error()))
				}
			}
			return nil, w.run(cmd.Context(), c, req)
		})
	})
}

// watch holds the state of 'tx watch'.
type watch struct {
	app           *app
	untilFinished bool
	timeout       time.Duration
	shown         []pb.State // empty: all
	headerPrinted bool
	token         string
	last          *pb.TransactionResponse
}

// errFinished stops the stream when the watched transaction has finished.
var errFinished = errors.New("the transaction is finished")

// run prints events until the transaction finishes, the timeout expires or parent is canceled.
func (w *watch) run(parent context.Context, c *client.Client, req *pb.WatchRequest) error {
	ctx := parent
	if w.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(parent, w.timeout)
		defer cancel()
	}
	err := c.Watch(ctx, req, w.handleEvent)
	// If the token expires while waiting for one transaction, start over: a new stream sends its current state.
	for w.untilFinished && req.GetResume() == "" && w.token != "" && rpc.ReasonOf(err) == rpc.ReasonExpired {
		w.token = ""
		err = c.Watch(ctx, req, w.handleEvent)
	}
	if explain.Finished(w.last) && w.untilFinished {
		switch w.last.GetOutcome() {
		case pb.Outcome_COMMIT:
			return nil
		case pb.Outcome_ABORT:
			return abortError(w.last)
		}
		return rpc.Errorf(rpc.ReasonMayHaveCommitted, "transaction %s may have committed in a lost part of the log; see '%s'",
			req.GetId(), shell.Command("concordat tx explain", req.GetId()))
	}
	if w.token != "" {
		fmt.Fprint(w.app.stderr, line("To continue from here: --resume %s", shell.Quote(w.token)))
	}
	switch {
	case parent.Err() != nil, ctx.Err() != nil && !w.untilFinished:
		return nil // Ctrl-C and --timeout are normal exits
	case ctx.Err() != nil:
		return rpc.Errorf(rpc.ReasonDeadline, "transaction %s is still %s after %s; see '%s'",
			req.GetId(), cmp.Or(explain.StateName(w.last.GetState()), "unknown"), w.timeout, shell.Command("concordat tx explain", req.GetId()))
	}
	return err
}

func (w *watch) handleEvent(e *pb.WatchEvent) error {
	w.token = cmp.Or(e.GetToken(), w.token) // EXISTING events have no token
	txn := e.GetTransaction()
	if txn == nil { // a bookmark
		return nil
	}
	w.last = txn
	if len(w.shown) == 0 || slices.Contains(w.shown, txn.GetState()) {
		const row = "%-12s  %-10s  %-32s  %-16s  %s" // the widths are fixed, because later rows are not known yet
		t := new(text)
		if !w.headerPrinted {
			w.headerPrinted = true
			t.line(row, "TIME", "STATE", "ID", "PENDING", "REASON")
		}
		t.line(row, explain.StateSince(txn).Local().Format("15:04:05.000"), explain.StateName(txn.GetState()), txn.GetId(),
			dash(strings.Join(txn.GetPending(), ",")), dash(explain.ReasonText(txn.GetReason())))
		if err := w.app.print(show(object{"kind": e.GetKind().String(), "token": e.GetToken(), "transaction": message{txn}}, t), nil); err != nil {
			return err
		}
	}
	if w.untilFinished && explain.Finished(txn) {
		return errFinished
	}
	return nil
}
