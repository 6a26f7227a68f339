package cli

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/node/explain"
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
		Long: `List transactions from one node's replica, which may lag behind the leader. A
transaction must match all filters, and any one of the given states. The state
"unfinished" means preparing, committing or aborting. "heuristic" selects transactions
with a branch that was settled manually, whether acknowledged by an operator or not.

If more than --limit transactions match, a cursor is printed on stderr ("next" in JSON).
Pass it to --after, with the same filters and order, to get the next page. --all fetches
all pages; it may miss changes that happen in the meantime.

A ! after the state marks a transaction that needs an operator: see 'concordat tx explain ID'.`,
		Example: `  concordat tx list --state preparing,committing
  concordat tx list --unfinished --older-than 30s --order oldest
  concordat tx list --participant seats --limit 20 --after booking-41
  concordat tx list --needs-operator -o json
  concordat tx list --all --order newest -o jsonl`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	var states []string
	var order string
	var olderThan time.Duration
	var all bool
	req := &pb.ListRequest{}
	flags := cmd.Flags()
	flags.StringSliceVar(&states, "state", nil, "only transactions in these states: "+stateNames+", heuristic")
	flags.StringVar(&req.Participant, "participant", "", "only transactions with a branch at this participant")
	flags.BoolVar(&req.Unfinished, "unfinished", false, "only unfinished transactions")
	flags.BoolVar(&req.NeedsOperator, "needs-operator", false, "only transactions with a branch that was settled by hand, lost or given up, until an operator acknowledges them")
	flags.DurationVar(&olderThan, "older-than", 0, "only transactions that began at least this long ago, by the node's clock")
	flags.StringVar(&order, "order", "id", "sort order: id, oldest (first) or newest (first)")
	flags.Uint32Var(&req.Limit, "limit", 100, "maximum number of transactions to list, 1 to 1000")
	flags.StringVar(&req.After, "after", "", "continue after this cursor from the previous page; with --order id, any transaction id works")
	flags.BoolVar(&all, "all", false, "list all matching transactions instead of one page")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, _ []string) (err error) {
		named := slices.DeleteFunc(slices.Clone(states), func(name string) bool { return strings.EqualFold(name, "heuristic") })
		req.Heuristic = len(named) < len(states)
		if req.States, err = parseStates(named, stateNames+", heuristic"); err != nil {
			return err
		}
		var known bool
		req.Order, known = jsonform.Orders[order]
		switch {
		case !known:
			return usageErrorf("--order: id, oldest or newest, got %q", order)
		case olderThan < 0:
			return usageErrorf("--older-than: must be at least 0, got %s", olderThan)
		case all && flags.Changed("limit"):
			return usageErrorf("--all and --limit cannot be used together")
		case req.GetLimit() < 1 || req.GetLimit() > maxPage:
			return usageErrorf("--limit: 1 to %d, got %d", maxPage, req.GetLimit())
		}
		if olderThan > 0 {
			req.MinAge = durationpb.New(olderThan)
		}
		if all {
			return out.allPages(cmd.Context(), c, req, remote.deadline)
		}
		resp, err := c.List(ctx, req)
		if err != nil {
			return err
		}
		return out.transactions(resp)
	})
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

// allPages prints all matching transactions. With jsonl it prints each page as it arrives. Each page has its own
// deadline, because a busy node pauses between lists.
func (o *output) allPages(ctx context.Context, c *client.Client, req *pb.ListRequest, perPage time.Duration) error {
	req.Limit = maxPage
	all := &pb.ListResponse{}
	for {
		pageCtx, cancel := context.WithTimeout(ctx, perPage)
		page, err := c.List(pageCtx, req)
		cancel()
		if err != nil {
			return err
		}
		all.Index = page.GetIndex()
		if o.format == formatLines {
			all.Transactions = nil
		}
		all.Transactions = append(all.Transactions, page.GetTransactions()...)
		last := page.GetNext() == "" || page.GetNext() == req.GetAfter()
		if o.format == formatLines || last {
			if err := o.transactions(all); err != nil {
				return err
			}
		}
		if last {
			return nil
		}
		req.After = page.GetNext()
	}
}

// transactions prints one page.
func (o *output) transactions(resp *pb.ListResponse) error {
	items := messages(resp.GetTransactions())
	value := object{
		"transactions": items, "more": resp.GetMore(), "next": resp.GetNext(), "index": count(resp.GetIndex()),
	}
	err := printList(o, value, items, func(w io.Writer) { transactionsTable(w, resp.GetTransactions(), time.Now()) })
	if err == nil && resp.GetMore() && o.format != formatJSON {
		fmt.Fprintf(o.app.stderr, "Next page: --after %s\n", printable(resp.GetNext()))
	}
	return err
}

func transactionsTable(w io.Writer, list []*pb.TransactionResponse, now time.Time) {
	g := newGrid(w, "ID", "STATE", "AGE", "PARTICIPANTS", "PENDING", "TRIES", "REASON")
	for _, t := range list {
		var names []string
		var tries uint32
		for _, b := range t.GetBranches() {
			names = append(names, b.GetParticipant())
			tries = max(tries, b.GetTries())
		}
		state := explain.StateName(t.GetState())
		if t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE {
			state += " " + explain.HeuristicName(t.GetHeuristic())
		}
		if t.GetNeedsOperator() {
			state += "!"
		}
		g.row(t.GetId(), state, ageText(t, now), dash(strings.Join(names, ",")), dash(strings.Join(t.GetPending(), ",")),
			triesText(tries), dash(explain.ReasonText(t.GetReason())))
	}
	g.flush()
}

// ageText formats the time since t began.
func ageText(t *pb.TransactionResponse, now time.Time) string {
	if t.GetBegunAt() == nil {
		return "-"
	}
	return explain.DurationText(now.Sub(t.GetBegunAt().AsTime()))
}

func triesText(n uint32) string {
	if n == 0 {
		return "-"
	}
	return strconv.FormatUint(uint64(n), 10)
}
