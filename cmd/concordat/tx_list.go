package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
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
		Long: `List the transactions in the cluster's log, followed by what is running in the databases,
and by the latest interactive transactions.

The table of what is running has the open branches, the sessions that wait for a lock, and
their blockers. It has no SQL text. A branch shows its transaction's id if the application
chose it, and otherwise a key that is the same for all branches of a run. A client sees only
its own runs, and only operators see sessions that are not branches. In JSON this table
appears only with --unfinished.

To learn why a transaction rolled back, use --failed. It lists the recent transactions
that were aborted, rolled back or were retried, for example after a deadlock. A run whose
caller died appears as ABANDONED once its timeout has passed, if it had a prepared branch.
The leader keeps this list in memory, so a failover clears it; the nodes' logs have older
failures. In JSON they appear only with --failed, --interactive, --name or --slower-than;
jsonl then prints one Interactive per line.

To find slow transactions, use --slower-than. The leader keeps the latest 250 commits of
each caller that took a second or more, and only a sample of faster ones. The duration
includes the delivery of the decision if that took a second or more.

Any node can list its log, even without a leader, so that list may be out of date. A
transaction must match all filters, and any one of the given states. The state
"unfinished" means preparing, committing or aborting. "heuristic" selects transactions
with a branch that was settled manually, whether acknowledged by an operator or not.

If more than --limit transactions match, a cursor is printed on stderr ("next" in JSON).
Pass it to --after, with the same filters and order, to get the next page. --all fetches
all pages; it may miss changes that happen in the meantime.

WAITS FOR names the participants that have yet to vote or to acknowledge. Without a
leader, this column omits pending votes, and may include participants that have already
acknowledged. A ! after the state marks a transaction that needs an operator: see
'concordat tx explain ID'.`,
		Example: `  concordat tx list --failed
  concordat tx list --slower-than 2s
  concordat tx list --state preparing,committing
  concordat tx list --unfinished --older-than 30s --order oldest
  concordat tx list --participant seats --limit 20 --after booking-41
  concordat tx list --needs-operator -o json
  concordat tx list --all --order newest -o jsonl`,
	}
	req := &pb.ListRequest{}
	flags := cmd.Flags()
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
	failed := flags.Bool("failed", false, "only recent transactions that did not commit, or were retried")
	name := flags.String("name", "", "only recent transactions with this name")
	slowerThan := flags.Duration("slower-than", 0, "only recent transactions that took at least this long")
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (_ *output, err error) {
		onlyRecent := *interactive || *failed || *name != "" || flags.Changed("slower-than")
		onlyLog := slices.ContainsFunc([]string{"state", "unfinished", "needs-operator", "older-than", "order", "after", "all"}, flags.Changed)
		named := slices.DeleteFunc(slices.Clone(*states), func(name string) bool { return strings.EqualFold(name, "heuristic") })
		req.Heuristic = len(named) < len(*states)
		req.States, err = parseStates(named, stateNames+", heuristic")
		var known bool
		req.Order, known = jsonform.Orders[*order]
		switch {
		case err != nil:
			return nil, err
		case onlyRecent && onlyLog:
			return nil, usageErrorf("--interactive, --failed, --name and --slower-than can be combined only with --participant and --limit")
		case !known:
			return nil, usageErrorf("--order must be id, oldest or newest, got %q", *order)
		case *olderThan < 0:
			return nil, usageErrorf("--older-than must not be negative, got %s", *olderThan)
		case *all && flags.Changed("limit"):
			return nil, usageErrorf("--all and --limit cannot be used together")
		case req.GetLimit() < 1 || req.GetLimit() > maxPage:
			return nil, usageErrorf("--limit must be between 1 and %d, got %d", maxPage, req.GetLimit())
		case *olderThan > 0:
			req.MinAge = durationpb.New(*olderThan)
		}

		if onlyRecent {
			recent := &pb.ListReportsRequest{Interactive: *interactive, Failed: *failed, Name: *name, Participant: req.GetParticipant(), Limit: req.GetLimit()}
			return listRecent(ctx, c, recent, *slowerThan, a.format == formatTable)
		}
		if req.GetNeedsOperator() {
			defer a.warnOfSplits(cmd.Context(), c, req.GetParticipant())
		}
		if *all {
			return nil, a.printAllPages(cmd.Context(), c, req)
		}

		isUnfinished := req.GetUnfinished() || slices.ContainsFunc(named, func(name string) bool { return strings.EqualFold(name, "unfinished") })
		switch {
		case !onlyLog && a.format == formatTable:
			return a.listPage(ctx, c, req, withRunningAndLatest)
		case isUnfinished && req.GetAfter() == "" && !req.GetNeedsOperator() && a.format != formatLines:
			return a.listPage(ctx, c, req, withRunning)
		}
		return a.listPage(ctx, c, req, alone)
	})
}

// extras says which tables follow a page of the log.
type extras int

const (
	alone extras = iota
	withRunning
	withRunningAndLatest
)

// listPage returns a page of the log. The sessions are fetched meanwhile, so that the waits for a missing leader overlap.
func (a *app) listPage(ctx context.Context, c *client.Client, req *pb.ListRequest, extras extras) (*output, error) {
	addRunning := func(*output) {}
	if extras != alone {
		addRunning = startListingSessions(ctx, c, &pb.SessionsRequest{Participant: req.GetParticipant(), Limit: req.GetLimit()})
	}
	page, err := c.List(ctx, req)
	if err != nil {
		return nil, err
	}
	var latest []explain.Interactive
	if extras == withRunningAndLatest {
		latest = latestInteractive(ctx, c, req.GetParticipant())
	}

	out := pageOutput(page)
	out.note = new(text)
	addRunning(out)
	if len(latest) > 0 {
		appendInteractive(out.text.line("\nThe latest interactive transactions (more with --interactive or --failed)"), latest)
	}
	if page.GetMore() && a.format != formatJSON {
		out.note.line("Next page: --after %s", shell.Quote(page.GetNext()))
	}
	return out, nil
}

// warnOfSplits names the transactions in the split alert. They need an operator too, but most have no record to list.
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

func listRecent(ctx context.Context, c *client.Client, req *pb.ListReportsRequest, slowerThan time.Duration, isTable bool) (*output, error) {
	switch {
	case slowerThan < 0:
		return nil, usageErrorf("--slower-than must not be negative, got %s", slowerThan)
	case slowerThan > 0:
		req.MinDuration = durationpb.New(slowerThan)
	}

	list, more, err := explain.ListInteractive(ctx, c, req)
	items := mapped(list, jsonValue)
	out := &output{
		value: object{"transactions": []any{}, "interactive": items, "more": more, "next": "", "index": count(c.Index())},
		lines: items, text: new(text),
	}
	appendInteractive(out.text, list)
	if more {
		out.note = line("Older ones are left out: raise --limit.")
	} else if len(list) == 0 && err == nil && isTable {
		out.note = line("The leader knows only the transactions since its election. The nodes' logs have older failures.")
	}
	return out, err
}

// latestInteractive complements a page of the log, because a transaction that rolled back is not in the log. It gives up
// quickly and silently: the page must be shown without a leader.
func latestInteractive(ctx context.Context, c *client.Client, participant string) []explain.Interactive {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	list, _, _ := explain.ListInteractive(ctx, c, &pb.ListReportsRequest{Interactive: true, Participant: participant, Limit: 10})
	return list
}

func appendInteractive(t *text, list []explain.Interactive) {
	t.header("ID", "STATE", "AGE", "NAME", "CALLER", "DURATION", "RETRIES", "FAILURE", "LAST CALL")
	for _, i := range list {
		isReported := i.Caller != "" // only the caller knows its duration and retries
		row := i.Row()
		t.row(i.ID, row.StateText(), explain.DurationText(time.Since(i.Ended)), i.Name, i.Caller, when(isReported, explain.SecondsText(i.Seconds)),
			when(isReported, fmt.Sprint(i.Retries)), cmp.Or(row.Caveat(), row.Cause), lastCallText(i.Calls))
	}
}

// parseStates parses the values of --state. allowed lists the valid ones for the error message.
func parseStates(names []string, allowed string) ([]pb.State, error) {
	var states []pb.State
	for _, name := range names {
		some, ok := jsonform.States[strings.ToLower(name)]
		if !ok {
			return nil, usageErrorf("--state must be one of %s, got %q", allowed, name)
		}
		states = append(states, some...)
	}
	slices.Sort(states)
	return slices.Compact(states), nil
}

func pageOutput(page *pb.ListResponse) *output {
	t := table("ID", "STATE", "AGE", "PARTICIPANTS", "WAITS FOR", "TRIES", "REASON")
	for _, txn := range page.GetTransactions() {
		var tries uint32
		for _, b := range txn.GetBranches() {
			tries = max(tries, b.GetTries())
		}
		row := explain.RowOf(txn)
		age := when(!row.Time.IsZero(), explain.DurationText(time.Since(row.Time)))
		t.row(row.ID, row.StateText(), age, strings.Join(row.Participants, ","), strings.Join(row.Waiting, ","), explain.IfSet("%d", tries), row.Reason)
	}
	items := mapped(page.GetTransactions(), jsonValue)
	value := object{"transactions": items, "more": page.GetMore(), "next": page.GetNext(), "index": count(page.GetIndex())}
	return &output{value: value, lines: items, text: t}
}

func lastCallText(calls []explain.Call) string {
	if len(calls) == 0 {
		return ""
	}
	last := calls[len(calls)-1]
	return last.Service + " " + last.Result()
}
