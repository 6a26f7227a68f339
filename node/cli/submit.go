package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/strictjson"
)

// maxFileBytes limits the size of --file.
const maxFileBytes = rpc.MaxRequestBytes

const waitUsage = "when a submit returns: decided (the outcome is final) or completed (all participants have applied it)"

type submitFlags struct {
	branches []string
	file     string
	id       string
	timeout  time.Duration
	wait     string
	since    uint64
}

func newTxSubmitCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "submit --branch NAME=JSON … | -f FILE",
		Short: "Run a transaction across one or more participants",
		Long: `Run a transaction whose branches either all commit or all roll back. The command returns
at the decision or, with --wait completed, when every participant has applied it. If
--deadline expires after a decision to commit, it lists the pending participants and succeeds.

If another transaction holds a lock, the cluster retries until the deadline.

Exit status: 0 committed; 3 aborted; 4 the cluster is unavailable and nothing happened,
or the outcome is unknown (the command prints the id and how to get the outcome).

FILE has the same format as a request to the HTTP API:
  {"id": "booking-42", "wait": "DECIDED", "timeout": "5s",
   "branches": [{"participant": "seats", "payload": {"ops": […]}}]}`,
		Example: `  concordat tx submit --branch 'seats={"ops":[{"op":"add","key":"flight/LH1","delta":-1,"min":0}]}' \
      --branch 'payments={"ops":[{"op":"add","key":"acct/ann","delta":-120,"min":0}]}'
  concordat tx submit -f booking.json --id booking-42 --wait completed
  concordat tx submit -f - -o json < booking.json`,
	}
	var f submitFlags
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	flags := cmd.Flags()
	flags.StringArrayVar(&f.branches, "branch", nil, "a participant and its payload, NAME=JSON (may be repeated)")
	flags.StringVarP(&f.file, "file", "f", "", "read the transaction from a file, or - for standard input")
	flags.StringVar(&f.id, "id", "", "the transaction's id (default: a random one)")
	flags.DurationVar(&f.timeout, "timeout", fsm.DefaultTimeout, "time that participants have to vote, 50ms to 60s")
	flags.StringVar(&f.wait, "wait", "decided", waitUsage)
	flags.Uint64Var(&f.since, "since", 0, "log index printed by an earlier submit of this id whose outcome was unknown; fail with EXPIRED if the id may have been forgotten since")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		req, err := a.submitRequest(cmd, f)
		if err != nil {
			return err
		}
		return remote.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
			if err := checkOperations(ctx, c, req); err != nil {
				return err
			}
			t, err := c.SubmitProto(ctx, req)
			if err := out.transaction(t, err); err != nil {
				return err
			}
			return a.submitStatus(req, t)
		})
	}
	return cmd
}

// checkOperations rejects invalid operations for KV participants. It looks up the kind in the registry, because
// other participants may define their own "ops".
func checkOperations(ctx context.Context, c *client.Client, req *pb.SubmitRequest) error {
	for _, b := range req.GetBranches() {
		_, invalid := kvop.Parse(b.GetPayload())
		if invalid == nil || !bytes.Contains(b.GetPayload(), []byte(`"ops"`)) {
			continue
		}
		p, err := findParticipant(ctx, c, b.GetParticipant())
		if err == nil && p.GetKind() == "kv" {
			return usageErrorf("participant %s: %w", p.GetName(), invalid)
		}
	}
	return nil
}

// submitStatus returns the error that determines the exit status of 'tx submit'.
func (a *app) submitStatus(req *pb.SubmitRequest, t *pb.TransactionResponse) error {
	switch {
	case t.GetOutcome() == pb.Outcome_ABORT:
		return a.reportAbort(t)
	case t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE: // a branch did not follow the decision
		fmt.Fprintf(a.stderr, "concordat: transaction %s was decided COMMIT, but some branches may not have committed (%s): see 'concordat tx explain %s'\n",
			t.GetId(), explain.HeuristicName(t.GetHeuristic()), t.GetId())
		return &statusError{exitError}
	case req.GetWait() == pb.Wait_COMPLETED && len(t.GetPending()) > 0:
		fmt.Fprintf(a.stderr, "Transaction %s is committed; pending at: %s. The cluster will finish it automatically.\n",
			t.GetId(), printable(strings.Join(t.GetPending(), ", ")))
	}
	return nil
}

// reportAbort prints the reason of an abort and returns an error with status exitAborted.
func (a *app) reportAbort(t *pb.TransactionResponse) error {
	fmt.Fprintf(a.stderr, "concordat: transaction %s aborted: %s\n", printable(t.GetId()), printable(explain.ReasonText(t.GetReason())))
	return &statusError{exitAborted}
}

// submitRequest builds the request from the flags, which override the fields of --file.
func (a *app) submitRequest(cmd *cobra.Command, f submitFlags) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{}
	switch {
	case f.file != "" && len(f.branches) > 0:
		return nil, usageErrorf("--branch and --file cannot be used together")
	case f.file != "":
		text, err := a.readFile(f.file)
		if err != nil {
			return nil, err
		}
		if req, err = jsonform.ParseSubmit(text); err != nil {
			return nil, usageErrorf("--file %s: %w", f.file, err)
		}
	case len(f.branches) == 0:
		return nil, usageErrorf("--branch or --file is required")
	}
	for _, text := range f.branches {
		b, err := parseBranch(text)
		if err != nil {
			return nil, err
		}
		req.Branches = append(req.Branches, b)
	}
	changed := cmd.Flags().Changed
	if changed("id") {
		req.Id = &f.id
	}
	if changed("timeout") {
		req.Timeout = durationpb.New(f.timeout)
	}
	if changed("since") {
		req.Since = proto.Uint64(f.since)
	}
	if changed("wait") {
		wait, err := parseWait(f.wait)
		if err != nil {
			return nil, err
		}
		req.Wait = wait
	}
	return req, nil
}

func parseWait(text string) (pb.Wait, error) {
	wait, ok := pb.Wait_value[strings.ToUpper(text)]
	if !ok {
		return 0, usageErrorf("--wait: decided or completed, got %q", text)
	}
	return pb.Wait(wait), nil
}

// parseBranch parses NAME=JSON. The JSON becomes the payload byte for byte.
func parseBranch(text string) (*pb.Branch, error) {
	name, payload, found := strings.Cut(text, "=")
	if !found || name == "" {
		return nil, usageErrorf("--branch %s: must be NAME=JSON", shorten(text))
	}
	if err := strictjson.Check("payload", []byte(payload)); err != nil {
		return nil, usageErrorf("--branch %s: %w", shorten(text), err)
	}
	return &pb.Branch{Participant: name, Payload: []byte(payload)}, nil
}

// shorten truncates text for an error message.
func shorten(text string) string {
	if len(text) > 60 {
		return text[:60] + "…"
	}
	return text
}

func (a *app) readFile(name string) ([]byte, error) {
	var r io.Reader = a.stdin
	if name != "-" {
		file, err := os.Open(name)
		if err != nil {
			return nil, usageErrorf("--file: %w", err)
		}
		defer func() { _ = file.Close() }()
		r = file
	}
	text, err := io.ReadAll(io.LimitReader(r, maxFileBytes+1))
	if err != nil {
		return nil, fmt.Errorf("--file %s: read: %w", name, err)
	}
	if len(text) > maxFileBytes {
		return nil, usageErrorf("--file %s: at most %d bytes", name, maxFileBytes)
	}
	return text, nil
}
