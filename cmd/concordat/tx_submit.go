package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/internal/strictjson"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const waitUsage = "when a submit returns: decided (the outcome is final) or completed (all participants have applied it)"

type submitFlags struct {
	branches []string
	file     string
	id       string
	name     string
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
  {"id": "booking-42", "name": "book a seat", "wait": "DECIDED", "timeout": "5s",
   "branches": [{"participant": "seats", "payload": {"ops": […]}}]}`,
		Example: `  concordat tx submit --branch 'seats={"ops":[{"op":"add","key":"flight/LH1","delta":-1,"min":0}]}' \
      --branch 'payments={"ops":[{"op":"add","key":"acct/ann","delta":-120,"min":0}]}'
  concordat tx submit -f booking.json --id booking-42 --wait completed
  concordat tx submit -f - -o json < booking.json`,
	}
	a.clientFlags(cmd)
	f := &submitFlags{}
	flags := cmd.Flags()
	flags.StringArrayVar(&f.branches, "branch", nil, "a participant and its payload, NAME=JSON (may be repeated)")
	flags.StringVarP(&f.file, "file", "f", "", "read the transaction from a file, or - for standard input")
	flags.StringVar(&f.id, "id", "", "the transaction's id (default: a random one)")
	flags.StringVar(&f.name, "name", "", "what lists, statistics and alerts call this kind of transaction")
	flags.DurationVar(&f.timeout, "timeout", fsm.DefaultTimeout, "time that participants have to vote, 50ms to 60s")
	flags.StringVar(&f.wait, "wait", "decided", waitUsage)
	flags.Uint64Var(&f.since, "since", 0, sinceUsage)
	return a.printing(cmd, func([]string) (*output, error) {
		req, err := f.request(a.stdin, flags.Changed)
		if err != nil {
			return nil, err
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) { return submit(ctx, c, req) })
	})
}

func submit(ctx context.Context, c *client.Client, req *pb.SubmitRequest) (*output, error) {
	if err := checkOperations(ctx, c, req); err != nil {
		return nil, err
	}
	txn, err := c.Submit(ctx, req)
	out := transactionOutput(txn)
	switch {
	case txn.GetOutcome() == pb.Outcome_ABORT:
		out.err = abortError(txn)
	case txn.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE: // a branch did not follow the decision
		out.err = fmt.Errorf("transaction %s was decided COMMIT, but some branches may not have committed (%s): see '%s'",
			txn.GetId(), txn.GetHeuristic().String(), shell.Command("concordat tx explain", txn.GetId()))
	case req.GetWait() == pb.Wait_COMPLETED && len(txn.GetPending()) > 0:
		out.note = line("Transaction %s is committed; pending at: %s. The cluster will finish it automatically.", txn.GetId(), strings.Join(txn.GetPending(), ", "))
	}
	return out, err
}

// checkOperations rejects invalid operations for KV participants. It looks up the kind in the registry, because
// other participants may define their own "ops".
func checkOperations(ctx context.Context, c *client.Client, req *pb.SubmitRequest) error {
	for _, b := range req.GetBranches() {
		_, invalid := kvop.Parse(b.GetPayload())
		if invalid == nil || !bytes.Contains(b.GetPayload(), []byte(`"ops"`)) {
			continue
		}
		p, err := registry.Find(ctx, c, b.GetParticipant())
		if err == nil && p.GetKind() == "kv" {
			return usageErrorf("participant %s: %w", p.GetName(), invalid)
		}
	}
	return nil
}

func abortError(txn *pb.TransactionResponse) error {
	return statusError{fmt.Errorf("transaction %s aborted: %s", explain.Printable(txn.GetId()), explain.Printable(explain.ReasonText(txn.GetReason()))), exitAborted}
}

// request builds the request from the flags, which override the fields of --file.
func (f *submitFlags) request(stdin io.Reader, changed func(flag string) bool) (req *pb.SubmitRequest, err error) {
	switch {
	case f.file != "" && len(f.branches) > 0:
		err = usageErrorf("--branch and --file cannot be used together")
	case f.file != "":
		req, err = readRequest(f.file, stdin)
	case len(f.branches) > 0:
		req, err = parseBranches(f.branches)
	default:
		err = usageErrorf("--branch or --file is required")
	}
	if err != nil {
		return nil, err
	}
	if changed("id") {
		req.Id = &f.id
	}
	if changed("name") {
		req.Name = f.name
	}
	if changed("timeout") {
		req.Timeout = durationpb.New(f.timeout)
	}
	if changed("since") {
		req.Since = &f.since
	}
	if changed("wait") {
		req.Wait, err = parseWait(f.wait)
	}
	return req, err
}

func parseWait(text string) (pb.Wait, error) {
	wait, ok := pb.Wait_value[strings.ToUpper(text)]
	if !ok {
		return 0, usageErrorf("--wait must be decided or completed, got %q", text)
	}
	return pb.Wait(wait), nil
}

// parseBranches parses entries of the form NAME=JSON. The JSON becomes the payload byte for byte.
func parseBranches(entries []string) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{}
	for _, entry := range entries {
		name, payload, found := strings.Cut(entry, "=")
		if len(entry) > 60 { // for the errors
			entry = entry[:60] + "…"
		}
		if !found || name == "" {
			return nil, usageErrorf("--branch %s: must be NAME=JSON", entry)
		}
		if err := strictjson.Check("payload", []byte(payload)); err != nil {
			return nil, usageErrorf("--branch %s: %w", entry, err)
		}
		req.Branches = append(req.Branches, &pb.Branch{Participant: name, Payload: []byte(payload)})
	}
	return req, nil
}

// readRequest reads the named file, or r if the name is "-".
func readRequest(name string, r io.Reader) (*pb.SubmitRequest, error) {
	content, err := readText(name, r, rpc.MaxRequestBytes)
	if err != nil {
		return nil, usageErrorf("--file: %w", err)
	}
	req, err := jsonform.ParseSubmit(content)
	return req, usageError(prefixed("--file "+name, err))
}
