package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/node/explain"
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
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	w := &watch{out: out}
	var states []string
	req := &pb.WatchRequest{}
	flags := cmd.Flags()
	flags.StringSliceVar(&states, "state", nil, "only changes to these states: "+stateNames)
	flags.StringVar(&req.Participant, "participant", "", "only transactions with a branch at this participant")
	flags.BoolVar(&req.Existing, "existing", false, "first show the transactions that are currently unfinished (implied by --until-finished)")
	flags.StringVar(&req.Resume, "resume", "", "continue after the event with this token, printed by an earlier watch at any node")
	flags.BoolVar(&w.untilFinished, "until-finished", false, "exit when transaction ID has finished (default true with an ID)")
	flags.DurationVar(&w.timeout, "timeout", 0, "how long to watch (default: no limit)")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if len(args) == 1 {
			req.Id = args[0]
			w.untilFinished = w.untilFinished || !flags.Changed("until-finished")
		}
		req.States, err = parseStates(states, stateNames)
		switch {
		case err != nil:
			return err
		case w.untilFinished && req.GetId() == "":
			return usageErrorf("--until-finished: requires a transaction ID")
		case w.timeout < 0:
			return usageErrorf("--timeout: must be at least 0, got %s", w.timeout)
		case w.untilFinished: // filter locally, so that the final state always arrives
			w.shown, req.States, req.Existing = req.States, nil, true
		}
		if err := remote.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
			_, err := c.Status(ctx, "") // fail within --deadline if no node is reachable
			return err
		}); err != nil {
			return err
		}
		c, err := a.dial(remote.nodes)
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		return w.run(cmd.Context(), c, req)
	}
	return cmd
}

// watch holds the state of 'tx watch'.
type watch struct {
	out           *output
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
		if w.last.GetOutcome() == pb.Outcome_COMMIT {
			return nil
		}
		return w.out.app.reportAbort(w.last)
	}
	if w.token != "" {
		fmt.Fprintf(w.out.app.stderr, "To continue from here: --resume %s\n", printable(w.token))
	}
	switch {
	case parent.Err() != nil, ctx.Err() != nil && !w.untilFinished:
		return nil // Ctrl-C and --timeout are normal exits
	case ctx.Err() != nil:
		return w.timeoutError(req.GetId())
	}
	return err
}

// timeoutError returns the error for a transaction that did not finish within --timeout.
func (w *watch) timeoutError(id string) error {
	if w.last == nil {
		return rpc.Errorf(rpc.ReasonDeadline, "transaction %s is still unknown after %s; see 'concordat tx explain %s'", id, w.timeout, id)
	}
	return rpc.Errorf(rpc.ReasonDeadline, "transaction %s is still %s after %s; see 'concordat tx explain %s'",
		id, explain.StateName(w.last.GetState()), w.timeout, id)
}

func (w *watch) handleEvent(e *pb.WatchEvent) error {
	if e.GetToken() != "" { // EXISTING events have no token
		w.token = e.GetToken()
	}
	t := e.GetTransaction()
	if t == nil { // a bookmark
		return nil
	}
	w.last = t
	if len(w.shown) == 0 || slices.Contains(w.shown, t.GetState()) {
		if err := w.show(e); err != nil {
			return err
		}
	}
	if w.untilFinished && explain.Finished(t) {
		return errFinished
	}
	return nil
}

func (w *watch) show(e *pb.WatchEvent) error {
	if w.out.isJSON() {
		return w.out.encode(object{"kind": e.GetKind().String(), "token": e.GetToken(), "transaction": message{e.GetTransaction()}})
	}
	if !w.headerPrinted {
		w.headerPrinted = true
		if err := w.line("TIME", "STATE", "ID", "PENDING", "REASON"); err != nil {
			return err
		}
	}
	t := e.GetTransaction()
	return w.line(explain.StateSince(t).Local().Format("15:04:05.000"), explain.StateName(t.GetState()), t.GetId(),
		dash(strings.Join(t.GetPending(), ",")), dash(explain.ReasonText(t.GetReason())))
}

// line writes one row. Column widths are fixed because rows are not buffered.
func (w *watch) line(cells ...any) error {
	for i := range cells {
		cells[i] = printable(cells[i].(string))
	}
	_, err := fmt.Fprintf(w.out.app.stdout, "%-12s  %-10s  %-32s  %-16s  %s\n", cells...)
	return err
}
