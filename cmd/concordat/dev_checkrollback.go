package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/rollbackcheck"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newCheckRollbackCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check-rollback -- COMMAND [ARGUMENT...]",
		Short: "Roll back every transaction while a command runs, and list the tables that change anyway",
		Long: `Find application writes that commit outside their distributed transaction. Requires a
running 'concordat dev' and the variables that dev has printed.

COMMAND exercises the application, for example with curl. While it runs, every transaction
that tries to commit is rolled back instead. The check then compares all tables of dev's
databases with their previous contents. It does not undo the changes that it finds.

The exit status is 0 only if a transaction was rolled back, every row could be read, and
no table changed. COMMAND's exit status is ignored, because its requests are expected to
fail. Its output goes to standard error. Commits resume when the check ends or is killed.

See docs/guides/testing.md for the limitations of this check.`,
		Example: `  concordat dev check-rollback -- curl -s -d seat=12A http://127.0.0.1:8080/bookings
  concordat dev check-rollback --ignore django_session --ignore 'shop:qrtz_*' -o json -- ./place-orders.sh`,
		Args: commandAfterDash,
	}
	a.clientFlags(cmd)
	ignore := cmd.Flags().StringSlice("ignore", nil, "do not check these `tables`, each [PARTICIPANT:][SCHEMA.]TABLE, where * in a schema or table matches any text; repeatable")
	wait := cmd.Flags().Duration("wait", 2*time.Second, "how long to wait for background work after the command and the rollbacks")

	return a.printing(cmd, func(args []string) (*output, error) {
		if err := checkCommand(args); err != nil {
			return nil, err
		}
		if *wait < 0 {
			return nil, usageErrorf("--wait: must not be negative, got %s", *wait)
		}
		if len(a.nodes) == 0 { // the default is the address of a server
			return nil, usageErrorf("%s is not set: start 'concordat dev', and load the variables that it prints into this shell", config.NodesVariable)
		}

		options := rollbackcheck.Options{
			Request: &pb.CheckRollbackRequest{Ignore: *ignore, Wait: durationpb.New(*wait)},
			Command: func(ctx context.Context) (int, error) {
				fmt.Fprint(a.stderr, line("Running %s. Every transaction that tries to commit is rolled back, so expect errors.", args[0]))
				defer fmt.Fprintln(a.stderr) // the body of a response often lacks a final newline
				return subprocess.Command{Args: args, Stdin: a.stdin, Stdout: a.stderr, Stderr: a.stderr}.Run(ctx)
			},
			Progress: func(text string) { fmt.Fprint(a.stderr, line("%s", text)) },
		}
		return a.withClient(cmd, func(connecting context.Context, c *client.Client) (*output, error) {
			dev, err := c.Dev(connecting)
			if err != nil {
				return nil, err
			}
			result, err := rollbackcheck.Run(cmd.Context(), dev, options)
			if err != nil {
				return nil, prefixed("check-rollback", err)
			}

			out := show(result, rollbackCheckText(result))
			if !result.GetPassed() {
				out.err = errReported
			}
			return out, nil
		})
	})
}

// rollbackCheckText returns the facts, then the likely causes of a failure, and last the verdict.
func rollbackCheckText(r *pb.RollbackCheck) *text {
	t := line("The command exited with status %d, which does not affect the result.", r.GetCommandStatus())

	t.line("\nChecked:").header("  DATABASE", "ADDRESS", "TABLES", "ROWS", "IGNORED")
	for _, db := range r.GetDatabases() {
		t.row("  "+db.GetParticipant(), db.GetAddress(), db.GetTables(), db.GetRows(), strings.Join(db.GetIgnored(), ", "))
	}
	t.lines("  --ignore %s matches no table.", r.GetUnusedIgnores()...)

	if len(r.GetRolledBack()) > 0 {
		t.line("\nRolled back:").header("  TRANSACTION", "NAME", "PARTICIPANTS")
		for _, tx := range r.GetRolledBack() {
			t.row("  "+dash(tx.GetId()), tx.GetName(), strings.Join(tx.GetParticipants(), ", "))
		}
	}
	if len(r.GetFailed()) > 0 {
		t.line("\nFailed before the commit, so not checked to the end ('concordat tx explain ID' says why):").header("  TRANSACTION", "NAME")
		for _, tx := range r.GetFailed() {
			t.row("  "+tx.GetId(), tx.GetName())
		}
	}
	if len(r.GetChanges()) > 0 {
		t.line("\nChanged anyway:").header("  DATABASE", "TABLE", "CHANGE")
		for _, change := range r.GetChanges() {
			t.row("  "+change.GetParticipant(), change.GetTable(), changeText(change))
		}
	}

	addCauses(t, r)
	if r.GetPassed() {
		t.line("\nNot checked: code after the commit, writes that commit later than --wait, messages, files and caches.")
	}
	return t.line("\n%s.", verdictText(r))
}

func changeText(c *pb.TableChange) string {
	switch c.GetKind() {
	case pb.TableChange_INSERTED:
		return counted(int(c.GetRowsAfter()-c.GetRowsBefore()), "row") + " inserted"
	case pb.TableChange_DELETED:
		return counted(int(c.GetRowsBefore()-c.GetRowsAfter()), "row") + " deleted"
	case pb.TableChange_UPDATED:
		return "updated" + when(len(c.GetColumns()) > 0, ": "+strings.Join(c.GetColumns(), ", "))
	}
	return "table " + strings.ToLower(c.GetKind().String())
}

const (
	causesOfNoTransaction = `
No transaction tried to commit. The usual causes:
  - The request failed earlier, for example at the login. See the command's output above.
  - The code starts no transaction, or the application is in test mode or uses another cluster.
  - No write went through a wrapped pool or client, so there was nothing to commit.
  - The transaction used a one-phase commit, or its idempotency key had already committed.`

	causesWithoutBranch = `
No rolled-back transaction included %s. The usual causes:
  - The call to the service went through a client that is not wrapped, or was made on another thread.
  - The service's pool or data source is not wrapped, or the service writes on another thread.
  - Another transaction used only that database, and a one-phase commit.`

	causesBesideBranch = `
A transaction included %s, but these writes were not part of it. The usual causes:
  - They went through a second pool or data source, or a client, that is not wrapped.
  - They ran on another thread, such as that of an executor or a circuit breaker.
  - They ran before or after the transaction, were marked as outside work, or used a one-phase commit.`

	adviceForChanges = `
The changes are still in the database. Reset the data before you check again, because a write of the
same values cannot be seen. For remedies, see docs/guides/testing.md#diagnosing-escaped-writes.
If a table is meant to change without a commit, as sessions and error logs are, exclude it with --ignore TABLE.`
)

// addCauses adds only the causes that fit what the check has seen.
func addCauses(t *text, r *pb.RollbackCheck) {
	var withBranch, withoutBranch []string
	for _, c := range r.GetChanges() {
		includesDatabase := func(tx *pb.CheckedTransaction) bool { return slices.Contains(tx.GetParticipants(), c.GetParticipant()) }
		switch {
		case c.GetNontransactionalEngine() != "":
			t.line("\nThe table %s in %s uses %s, which cannot roll back. Convert it to InnoDB.", c.GetTable(), c.GetParticipant(), c.GetNontransactionalEngine())
		case slices.ContainsFunc(r.GetRolledBack(), includesDatabase):
			withBranch = append(withBranch, c.GetParticipant())
		default:
			withoutBranch = append(withoutBranch, c.GetParticipant())
		}
	}

	if len(r.GetRolledBack()) == 0 {
		t.line(causesOfNoTransaction)
	} else {
		t.lines(causesWithoutBranch, strings.Join(slices.Compact(withoutBranch), " or "))
		t.lines(causesBesideBranch, strings.Join(slices.Compact(withBranch), " and "))
	}
	if len(r.GetChanges()) > 0 {
		t.line(adviceForChanges)
	}
	t.lines("\nA transaction included %s, which 'concordat dev' cannot read. Restart dev with that database in --postgres or --mysql.", r.GetUnchecked()...)
}

func verdictText(r *pb.RollbackCheck) string {
	verdict := "FAILED"
	if r.GetPassed() {
		verdict = "PASSED"
	}
	return fmt.Sprintf("%s: %s rolled back, %s changed", verdict, counted(len(r.GetRolledBack()), "transaction"), counted(len(r.GetChanges()), "table")) +
		when(len(r.GetFailed()) > 0, ", "+counted(len(r.GetFailed()), "transaction")+" not checked to the end") +
		when(len(r.GetUnchecked()) > 0, ", "+counted(len(r.GetUnchecked()), "database")+" not checked")
}

// counted returns "no table", "1 table" or "2 tables".
func counted(n int, noun string) string {
	if n == 0 {
		return "no " + noun
	}
	return fmt.Sprintf("%d %s%s", n, noun, when(n > 1, "s"))
}
