package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxWatchCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "watch [ID]",
		Short: "Show each change of state of transactions, as it happens",
		Long: `Show every state that a transaction enters, as it happens, from now on. When the
connected node dies, another one continues: no change is missing or shown twice.

With an ID it begins with what is known of it and ends when it is finished, with
exit status 0 if it committed and 3 if it aborted. The command waits for
an unknown id until --timeout. Then the exit status is 4, as it is for a transaction
that did not finish in time.

Ctrl-C ends it with exit status 0 and prints on stderr the token to --resume from.
With -o json or jsonl every event is an object of its own.`,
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
	flags.StringSliceVar(&states, "state", nil, "only these states: "+stateNames)
	flags.StringVar(&req.Participant, "participant", "", "only transactions with a branch of this participant")
	flags.BoolVar(&req.Existing, "existing", false, "begin with the transactions that are not finished (with an ID: always so)")
	flags.StringVar(&req.Resume, "resume", "", "go on behind the event with this token, at any node")
	flags.BoolVar(&w.untilFinished, "until-finished", false, "end when the transaction ID is finished (default with an ID)")
	flags.DurationVar(&w.timeout, "timeout", 0, "how long to watch (default: no limit)")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if len(args) == 1 {
			req.Id = args[0]
			w.untilFinished = w.untilFinished || !flags.Changed("until-finished")
		}
		req.States, err = parseStates(states)
		switch {
		case err != nil:
			return err
		case w.untilFinished && req.GetId() == "":
			return usageErrorf("--until-finished: say which transaction, by its ID")
		case w.timeout < 0:
			return usageErrorf("--timeout: must be at least 0, got %s", w.timeout)
		case w.untilFinished: // the end must be seen, whatever is shown
			w.shown, req.States, req.Existing = req.States, nil, true
		}
		if err := remote.with(cmd.Context(), func(ctx context.Context, c *client.Client) error {
			_, err := c.Status(ctx, "") // does any node answer?
			return err
		}); err != nil {
			return err
		}
		c, err := a.dial(remote.nodes)
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }() // the stream has ended
		return w.run(cmd.Context(), c, req)
	}
	return cmd
}

// watch is one tx watch.
type watch struct {
	out           *output
	untilFinished bool
	timeout       time.Duration
	shown         []pb.State // empty: all
	headed        bool
	token         string
	last          *pb.TransactionResponse
}

// errFinished ends a stream whose transaction is finished.
var errFinished = errors.New("the transaction is finished")

// run watches until there is a reason to end, and says where to go on from.
func (w *watch) run(parent context.Context, c *client.Client, req *pb.WatchRequest) error {
	ctx := parent
	if w.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(parent, w.timeout)
		defer cancel()
	}
	err := c.Watch(ctx, req, w.event)
	// A transaction that is waited for can be looked up again by its id, so a
	// stream that was away for too long begins anew.
	for w.untilFinished && req.GetResume() == "" && w.token != "" && rpc.ReasonOf(err) == rpc.ReasonExpired {
		w.token = ""
		err = c.Watch(ctx, req, w.event)
	}
	if finished(w.last) && w.untilFinished {
		if w.last.GetOutcome() == pb.Outcome_COMMIT {
			return nil
		}
		return w.out.app.aborted(w.last)
	}
	if w.token != "" {
		fmt.Fprintf(w.out.app.stderr, "To go on from here: --resume %s\n", printable(w.token))
	}
	switch {
	case parent.Err() != nil, ctx.Err() != nil && !w.untilFinished:
		return nil // Ctrl-C and --timeout are how a watch is ended
	case ctx.Err() != nil:
		return w.late(req.GetId())
	}
	return err
}

// late is the error of a transaction that is not finished in time.
func (w *watch) late(id string) error {
	if w.last == nil {
		return rpc.Errorf(rpc.ReasonDeadline, "nothing has been heard of transaction %s within %s; 'concordat tx explain %s' says what can be done", id, w.timeout, id)
	}
	return rpc.Errorf(rpc.ReasonDeadline, "transaction %s is %s and not finished within %s; 'concordat tx explain %s' says what it waits for",
		id, stateName(w.last.GetState()), w.timeout, id)
}

func finished(t *pb.TransactionResponse) bool {
	return t.GetState() == pb.State_STATE_COMMITTED || t.GetState() == pb.State_STATE_ABORTED
}

// event takes one event of the stream.
func (w *watch) event(e *pb.WatchEvent) error {
	if e.GetToken() != "" { // events of what was there have none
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
	if w.untilFinished && finished(t) {
		return errFinished
	}
	return nil
}

func (w *watch) show(e *pb.WatchEvent) error {
	if w.out.machine() {
		return w.out.encode(object{"kind": e.GetKind().String(), "token": e.GetToken(), "transaction": message{e.GetTransaction()}})
	}
	if !w.headed {
		w.headed = true
		if err := w.line("TIME", "STATE", "ID", "PENDING", "REASON"); err != nil {
			return err
		}
	}
	t := e.GetTransaction()
	return w.line(entered(t).Local().Format("15:04:05.000"), stateName(t.GetState()), t.GetId(),
		dash(strings.Join(t.GetPending(), ",")), dash(reasonText(t.GetReason())))
}

// line writes a row at once, so its columns are as wide as most cells need.
func (w *watch) line(cells ...any) error {
	for i := range cells {
		cells[i] = printable(cells[i].(string))
	}
	_, err := fmt.Fprintf(w.out.app.stdout, "%-12s  %-10s  %-32s  %-16s  %s\n", cells...)
	return err
}

// entered is when a transaction entered its state, as far as that is known.
func entered(t *pb.TransactionResponse) time.Time {
	switch {
	case finished(t) && t.GetFinishedAt() != nil:
		return t.GetFinishedAt().AsTime()
	case t.GetState() != pb.State_STATE_PREPARING && t.GetDecidedAt() != nil:
		return t.GetDecidedAt().AsTime()
	case t.GetBegunAt() != nil:
		return t.GetBegunAt().AsTime()
	}
	return time.Now()
}
