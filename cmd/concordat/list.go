package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxPage is the largest page size.
const maxPage = 1000

// stateNames lists the values of --state. 'tx list' also accepts "heuristic".
var stateNames = strings.Join(slices.Sorted(maps.Keys(jsonform.States)), ", ")

func newTxListCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List transactions",
		Long: `List the transactions in the cluster's log, followed by the latest interactive transactions.

To learn why a transaction rolled back, use --failed. It lists the recent interactive
transactions that rolled back or were retried, for example after a deadlock. A run whose
caller died appears as ABANDONED once its timeout has passed, if it had a prepared branch.
The leader keeps all those in memory, so a failover empties that list. In JSON they appear
only with --failed or --interactive; jsonl then prints one Interactive per line.

Any node can list its log, even without a leader, so that list may be out of date. A
transaction must match all filters, and any one of the given states. The state
"unfinished" means preparing, committing or aborting. "heuristic" selects transactions
with a branch that was settled manually, whether acknowledged by an operator or not.

If more than --limit transactions match, a cursor is printed on stderr ("next" in JSON).
Pass it to --after, with the same filters and order, to get the next page. --all fetches
all pages; it may miss changes that happen in the meantime.

WAITS FOR names the participants that have yet to vote or to acknowledge. Only the leader
knows that: without one, it names no voter, and may name some that have acknowledged.
A ! after the state marks a transaction that needs an operator: see 'concordat tx explain ID'.`,
		Example: `  concordat tx list --failed
  concordat tx list --state preparing,committing
  concordat tx list --unfinished --older-than 30s --order oldest
  concordat tx list --participant seats --limit 20 --after booking-41
  concordat tx list --needs-operator -o json
  concordat tx list --all --order newest -o jsonl`,
	}
	req, flags := &pb.ListRequest{}, cmd.Flags()
	states := flags.StringSlice("state", nil, "only transactions in these states: "+stateNames+", heuristic")
	flags.StringVar(&req.Participant, "participant", "", "only transactions with a branch at this participant")
	flags.BoolVar(&req.Unfinished, "unfinished", false, "only unfinished transactions")
	flags.BoolVar(&req.NeedsOperator, "needs-operator", false, "only transactions with a branch that was settled by hand, lost or given up, until an operator acknowledges them")
	olderThan := flags.Duration("older-than", 0, "only transactions that began at least this long ago, by the node's clock")
	order := flags.String("order", "id", "sort order: id, oldest (first) or newest (first)")
	flags.Uint32Var(&req.Limit, "limit", 100, "maximum number of transactions to list, 1 to 1000")
	flags.StringVar(&req.After, "after", "", "continue after this cursor from the previous page; with --order id, any transaction id works")
	all := flags.Bool("all", false, "list all matching transactions instead of one page")
	interactive := flags.Bool("interactive", false, "only recent interactive transactions, newest first, with name, caller, duration and retries")
	failed := flags.Bool("failed", false, "like --interactive, but only those that rolled back or were retried")
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (_ *output, err error) {
		onlyInteractive := *interactive || *failed
		onlyLog := slices.ContainsFunc([]string{"state", "unfinished", "needs-operator", "older-than", "order", "after", "all"}, flags.Changed)
		named := slices.DeleteFunc(slices.Clone(*states), func(name string) bool { return strings.EqualFold(name, "heuristic") })
		req.Heuristic = len(named) < len(*states)
		req.States, err = parseStates(named, stateNames+", heuristic")
		var known bool
		req.Order, known = jsonform.Orders[*order]
		switch {
		case err != nil:
			return nil, err
		case onlyInteractive && onlyLog:
			return nil, usageErrorf("--interactive and --failed can be combined only with --participant and --limit")
		case !known:
			return nil, usageErrorf("--order: id, oldest or newest, got %q", *order)
		case *olderThan < 0:
			return nil, usageErrorf("--older-than: must be at least 0, got %s", *olderThan)
		case *all && flags.Changed("limit"):
			return nil, usageErrorf("--all and --limit cannot be used together")
		case req.GetLimit() < 1 || req.GetLimit() > maxPage:
			return nil, usageErrorf("--limit: 1 to %d, got %d", maxPage, req.GetLimit())
		case *olderThan > 0:
			req.MinAge = durationpb.New(*olderThan)
		}

		if onlyInteractive {
			return listInteractive(ctx, c, &pb.ListReportsRequest{Failed: *failed, Participant: req.GetParticipant(), Limit: req.GetLimit()})
		}
		if req.GetNeedsOperator() {
			defer a.warnOfSplits(cmd.Context(), c, req.GetParticipant())
		}
		if *all {
			return a.allPages(cmd.Context(), c, req)
		}
		page, err := c.List(ctx, req)
		out := pageOutput(page)
		if err == nil && !onlyLog && a.format == formatTable {
			appendLatestInteractive(ctx, c, out.text, req.GetParticipant())
		}
		if page.GetMore() && a.format != formatJSON {
			out.note = line("Next page: --after %s", page.GetNext())
		}
		return out, err
	})
}

// warnOfSplits names the transactions of the alert split. They need an operator too, but most have no record to list.
// It gives up silently, because the list must work without a leader.
func (a *app) warnOfSplits(ctx context.Context, c *client.Client, participant string) {
	ctx, cancel := context.WithTimeout(ctx, min(a.deadline, 5*time.Second))
	defer cancel()

	list, _ := c.ListAlerts(ctx)
	for _, alert := range list.GetAlerts() {
		wanted := participant == "" || participant == alert.GetParticipant()
		if alert.GetName() == "split" && wanted && len(alert.GetTransactions()) > 0 {
			fmt.Fprint(a.stderr, line("concordat: warning: split transactions at %s need an operator too, such as %s: see 'concordat alerts list'",
				alert.GetParticipant(), strings.Join(alert.GetTransactions(), ", ")))
		}
	}
}

func listInteractive(ctx context.Context, c *client.Client, req *pb.ListReportsRequest) (*output, error) {
	list, more, err := explain.ListInteractive(ctx, c, req)
	items := mapped(list, jsonValue)
	out := &output{
		value: object{"transactions": []any{}, "interactive": items, "more": more, "next": "", "index": count(c.Index())},
		lines: items, text: new(text),
	}
	appendInteractive(out.text, list)
	if more {
		out.note = line("Older ones are left out: raise --limit.")
	}
	return out, err
}

// appendLatestInteractive adds a second table to a list, because a transaction that rolled back is not in the log. It
// gives up quickly and silently: the first table must work without a leader.
func appendLatestInteractive(ctx context.Context, c *client.Client, t *text, participant string) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	if list, _, _ := explain.ListInteractive(ctx, c, &pb.ListReportsRequest{Participant: participant, Limit: 10}); len(list) > 0 {
		appendInteractive(t.line("\nThe latest interactive transactions (more with --interactive or --failed)"), list)
	}
}

func appendInteractive(t *text, list []explain.Interactive) {
	t.header("ID", "STATE", "AGE", "NAME", "CALLER", "DURATION", "RETRIES", "FAILURE")
	for _, i := range list {
		isReported := i.Caller != "" // only the caller knows its duration and retries
		t.row(i.ID, i.State, explain.DurationText(time.Since(i.Ended)), i.Name, i.Caller, when(isReported, explain.SecondsText(i.Seconds)),
			when(isReported, fmt.Sprint(i.Retries)), i.Failure+explain.IfSet(" at %s", i.Participant))
	}
}

// parseStates parses the values of --state. allowed lists the valid ones for the error message.
func parseStates(names []string, allowed string) ([]pb.State, error) {
	var states []pb.State
	for _, name := range names {
		some, ok := jsonform.States[strings.ToLower(name)]
		if !ok {
			return nil, usageErrorf("--state: must be one of %s, got %q", allowed, name)
		}
		states = append(states, some...)
	}
	slices.Sort(states)
	return slices.Compact(states), nil
}

// allPages lists all matching transactions. With jsonl it prints each page as it arrives. Each page has its own
// deadline, because a busy node pauses between lists.
func (a *app) allPages(ctx context.Context, c *client.Client, req *pb.ListRequest) (*output, error) {
	req.Limit = maxPage
	var all []*pb.TransactionResponse
	for {
		pageCtx, cancel := context.WithTimeout(ctx, a.deadline)
		page, err := c.List(pageCtx, req)
		cancel()
		if a.format == formatLines {
			err = a.print(pageOutput(page), err)
		} else {
			all = append(all, page.GetTransactions()...)
		}
		if err != nil || page.GetNext() == "" || page.GetNext() == req.GetAfter() {
			return pageOutput(&pb.ListResponse{Transactions: all, Index: page.GetIndex()}), err
		}
		req.After = page.GetNext()
	}
}

func pageOutput(page *pb.ListResponse) *output {
	t := table("ID", "STATE", "AGE", "PARTICIPANTS", "WAITS FOR", "TRIES", "REASON")
	for _, txn := range page.GetTransactions() {
		var tries uint32
		for _, b := range txn.GetBranches() {
			tries = max(tries, b.GetTries())
		}
		names := mapped(txn.GetBranches(), (*pb.BranchStatus).GetParticipant)
		heuristic := when(txn.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE, " "+explain.HeuristicName(txn.GetHeuristic()))
		state := explain.StateName(txn.GetState()) + heuristic + when(txn.GetNeedsOperator(), "!")
		age := when(txn.GetBegunAt() != nil, explain.DurationText(time.Since(txn.GetBegunAt().AsTime())))
		t.row(txn.GetId(), state, age, strings.Join(names, ","), strings.Join(explain.WaitsFor(txn), ","), explain.IfSet("%d", tries), explain.ReasonText(txn.GetReason()))
	}
	items := mapped(page.GetTransactions(), jsonValue)
	value := object{"transactions": items, "more": page.GetMore(), "next": page.GetNext(), "index": count(page.GetIndex())}
	return &output{value: value, lines: items, text: t}
}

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
	w, req, flags := &watch{app: a}, &pb.WatchRequest{}, cmd.Flags()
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
			return nil, usageErrorf("--until-finished: requires a transaction ID")
		case w.timeout < 0:
			return nil, usageErrorf("--timeout: must be at least 0, got %s", w.timeout)
		case w.untilFinished: // filter locally, so that the final state always arrives
			w.shown, req.States, req.Existing = req.States, nil, true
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
		return rpc.Errorf(rpc.ReasonMayHaveCommitted, "transaction %s may have committed in a lost history; see 'concordat tx explain %[1]s'", req.GetId())
	}
	if w.token != "" {
		fmt.Fprint(w.app.stderr, line("To continue from here: --resume %s", w.token))
	}
	switch {
	case parent.Err() != nil, ctx.Err() != nil && !w.untilFinished:
		return nil // Ctrl-C and --timeout are normal exits
	case ctx.Err() != nil:
		return rpc.Errorf(rpc.ReasonDeadline, "transaction %s is still %s after %s; see 'concordat tx explain %[1]s'",
			req.GetId(), cmp.Or(explain.StateName(w.last.GetState()), "unknown"), w.timeout)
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
