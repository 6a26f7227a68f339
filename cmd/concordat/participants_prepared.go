package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newParticipantsPreparedCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "prepared [NAME…]",
		Short: "List prepared (in-doubt) transactions, and which need an operator",
		Long: `List all prepared branches of the participants, and the transactions that other programs
have prepared in their databases. A prepared transaction holds locks, counts towards the
database's limit and delays its cleanup. BLOCKS lists the sessions that wait for its locks;
MariaDB and MySQL can tell only while the server has a single prepared transaction.
A branch NEEDS OPERATOR if the cluster has lost its decision: see 'concordat tx resolve'.
OWNER is:

  OURS               this participant
  OTHER_PARTICIPANT  another participant of this cluster
  OTHER_CLUSTER      another Concordat cluster
  FOREIGN            another program; Concordat never touches the transaction

Without NAME, all participants are queried. Exit status: 1 if a query fails.`,
		Example: `  concordat participants prepared
  concordat participants prepared --needs-operator
  concordat participants prepared payments -o json`,
		Args: cobra.ArbitraryArgs,
	}
	onlyWaiting := cmd.Flags().Bool("needs-operator", false, "list only the branches that wait for 'concordat tx resolve'")
	return a.diagnostic(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		list, err := explain.CollectCensus(ctx, c, args)
		if err != nil {
			return nil, err
		}
		summaries := mapped(list, censusSummary) // of all branches, so before the filter
		var items []object
		var failure error
		for i := range list {
			one := &list[i]
			if *onlyWaiting {
				waiting := slices.DeleteFunc(one.Found.GetPrepared(), func(p *pb.PreparedTransaction) bool { return !p.GetNeedsOperator() })
				one.Found = &pb.CensusResponse{Prepared: waiting}
			}
			item, err := jsonform.Of(one.Found)
			if err != nil {
				return nil, err
			}
			item["participant"] = one.Participant
			if one.Err != nil {
				item["error"] = errorInfoOf(one.Err)
				failure = cmp.Or(failure, prefixed("participant "+one.Participant, one.Err))
			}
			items = append(items, item)
		}
		out := showList("participants", items, censusText(list, *onlyWaiting).lines("%s", summaries...))
		out.err = failure
		return out, nil
	})
}

func censusText(list []explain.Census, onlyWaiting bool) *text {
	t := line("Nothing is prepared.")
	switch {
	case slices.ContainsFunc(list, func(one explain.Census) bool { return one.Err != nil }):
		t = new(text)
	case onlyWaiting:
		t = line("No branch needs an operator.")
	}
	if slices.ContainsFunc(list, func(one explain.Census) bool { return len(one.Found.GetPrepared()) > 0 }) {
		t = table("PARTICIPANT", "OWNER", "TRANSACTION", "AGE", "NEEDS OPERATOR", "DATABASE", "USER", "BLOCKS", "NAME")
	}
	for _, one := range list {
		for _, p := range one.Found.GetPrepared() {
			age := ""
			if p.GetAgeSeconds() >= 0 {
				age = explain.SecondsText(p.GetAgeSeconds())
			}
			t.row(one.Participant, p.GetOwner(), p.GetId(), age, yesNo(p.GetNeedsOperator()), p.GetDatabase(), p.GetUser(), strings.Join(p.GetBlocks(), ","), p.GetName())
		}
	}
	return t
}

func censusSummary(one explain.Census) string {
	if one.Err != nil {
		return one.Participant + ": no answer: " + one.Err.Error()
	}
	return fmt.Sprintf("%s: %d prepared", one.Participant, len(one.Found.GetPrepared())) +
		explain.IfSet(" of %d slots", one.Found.GetCapacity()) + explain.IfSet("; %s", one.Found.GetHorizon())
}
