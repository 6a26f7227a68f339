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
that tries to commit is rolled back instead. The check compares all tables of dev's
databases with their previous contents, at each commit request and at the end. It does not
undo the changes that it finds.

The result is FAILED if a table changed, or if more transactions tried to commit than
expected. It is INCONCLUSIVE if something could not be checked, such as a transaction that
never reached its commit. The exit status is 0 only for PASSED. COMMAND's exit status is
ignored, because its requests are expected to fail. Its output goes to standard error.
Commits resume when the check ends or is killed. The result repeats the findings of
'concordat database check' that could hide an escaped write, such as dblink.

For the limitations of this check, see
https://github.com/concordat-tx/concordat/blob/main/docs/guides/testing.md`,
		Example: `  concordat dev check-rollback -- curl -s -d seat=12A http://127.0.0.1:8080/bookings
  concordat dev check-rollback --transactions 3 --ignore django_session --ignore 'shop:qrtz_*' -o json -- ./place-orders.sh`,
		Args: commandAfterDash,
	}
	a.clientFlags(cmd)
	ignore := cmd.Flags().StringSlice("ignore", nil, "do not check these `tables`, each [PARTICIPANT:][SCHEMA.]TABLE, where * in a schema or table matches any text; repeatable")
	wait := cmd.Flags().Duration("wait", 2*time.Second, "how long to wait for background work after the command and the rollbacks; must exceed the polling interval of your job workers")
	transactions := cmd.Flags().Uint32("transactions", 1, "the exact `number` of transactions that the command runs, not counting the library's retries")

	return a.printing(cmd, func(args []string) (*output, error) {
		if err := checkCommand(args); err != nil {
			return nil, err
		}
		if *wait < 0 {
			return nil, usageErrorf("--wait must not be negative, got %s", *wait)
		}
		if *transactions == 0 {
			return nil, usageErrorf("--transactions must be at least 1")
		}
		if len(a.nodes) == 0 { // the default is the address of a server
			return nil, usageErrorf("%s is not set: start 'concordat dev', and load the variables that it prints into this shell", config.NodesVariable)
		}

		options := rollbackcheck.Options{
			Request: &pb.CheckRollbackRequest{Ignore: *ignore, Wait: durationpb.New(*wait), Transactions: *transactions},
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
		t.line("\nNever reached the commit, so not checked to the end ('concordat tx explain ID' says why):").header("  TRANSACTION", "NAME")
		for _, tx := range r.GetFailed() {
			t.row("  "+tx.GetId(), tx.GetName())
		}
	}
	if len(r.GetChanges()) > 0 {
		t.line("\nChanged anyway:").header("  DATABASE", "TABLE", "CHANGE")
		for _, change := range r.GetChanges() {
			t.row("  "+change.GetParticipant(), change.GetTable(), changeText(change)+when(change.GetUndone(), " (undone after the commit request)"))
		}
	}

	addCauses(t, r)
	if r.GetPassed() {
		t.line(limitsOfAPass)
	}
	for _, db := range r.GetDatabases() {
		for _, f := range db.GetBlindSpots() {
			t.line("\nThis could hide an escaped write in %s, %s: %s.\n  Fix: %s", db.GetParticipant(), f.GetSubject(), f.GetMessage(), f.GetMend())
		}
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
	limitsOfAPass = `
The check cannot see code that runs only after a successful commit, jobs that start too early to find the
request's rows, jobs and transactions that end later than --wait, or changes to messages, files, caches and
databases that 'concordat dev' was not given.`

	causesOfSharedID = `
Two transactions seem to share the idempotency key %s: the attempts overlapped or had different
names. Only one of them could commit. If one calls the other, the context was lost on another thread
or in a client that is not wrapped. Only if they are meant to be independent, give each its own key.`

	causesOfSurplus = `
The context was probably lost, so that a second transaction began: the check saw %d transactions,
and expected %d. Each would commit or roll back by itself. The usual causes:
  - A call went through a client that is not wrapped, and the service began its own transaction.
  - A transaction function started on another thread, or without its caller's context.
  - The application repeated the request after the check's error, or served another request.
Only if these transactions are meant to be independent, give their number with --transactions.`

	causesOfShortfall = `
The check saw only %d of %d transactions. The command may have stopped at the first error, or a later
step may need an earlier one to commit. Check such steps separately.`

	adviceForFailed = `
A transaction that never reached its commit has not run all its code. Use a request that would
commit, or raise --wait if the transaction was still running.`

	adviceForSnapshot = `
An error handler may have undone an escaped write unnoticed. Check again, with a longer deadline in
the caller, and while no migration or maintenance locks the tables.`

	causesOfNoTransaction = `
No transaction tried to commit. The usual causes:
  - The request failed earlier, for example at the login. See the command's output above.
  - The code starts no transaction, or the application is in test mode or uses another cluster.
  - No write went through a wrapped pool or client, so there was nothing to commit.
  - The transaction used a one-phase commit, or its idempotency key had already committed.`

	causesWithoutBranch = `
No rolled-back transaction included %s. The usual causes:
  - The command called the service directly, so its request carried no transaction.
  - The call to the service went through a client that is not wrapped, or was made on another thread.
  - The service's pool or data source is not wrapped, or the service writes on another thread.
  - The request enqueued a job outside the database, and a worker ran it.
  - Another transaction used only that database, and a one-phase commit.`

	causesBesideBranch = `
A transaction included %s, but these writes were not part of it. The usual causes:
  - They went through a second pool or data source, or a client, that is not wrapped.
  - They ran on another thread, such as that of an executor or a circuit breaker.
  - The request enqueued a job outside the database, and a worker ran it.
  - They ran before the transaction or in an error handler, were marked as outside work, or used a one-phase commit.`

	adviceForChanges = `
The check does not undo these changes. Reset the data before you check again, because a write of the
same values cannot be seen. A strict pool finds a statement that has lost its context, by making it
fail. For remedies, see
https://github.com/concordat-tx/concordat/blob/main/docs/guides/testing.md#diagnosing-escaped-writes
If a table is meant to change without a commit, as those of sessions, error logs and id generators
are, exclude it with --ignore TABLE. Never exclude a table of idempotency keys or stored responses:
it must roll back, or a retry would succeed without its work.`
)

// addCauses adds only the causes that fit what the check has seen.
func addCauses(t *text, r *pb.RollbackCheck) {
	seen := len(r.GetRolledBack()) + len(r.GetFailed())
	switch expected := int(r.GetExpectedTransactions()); {
	case seen > expected:
		t.line(causesOfSurplus, seen, expected)
	case seen > 0 && seen < expected:
		t.line(causesOfShortfall, seen, expected)
	case len(r.GetFailed()) > 0:
		t.line(adviceForFailed)
	}
	t.lines(causesOfSharedID, r.GetSharedIds()...)

	for _, tx := range withoutSnapshot(r) {
		t.line("\nThe tables were not checked at the commit request of transaction %s: %s.", dash(tx.GetId()), tx.GetSnapshotError())
	}
	if len(withoutSnapshot(r)) > 0 {
		t.line(adviceForSnapshot)
	}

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

	slices.Sort(withBranch)
	slices.Sort(withoutBranch)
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

// withoutSnapshot returns the transactions at whose commit request the tables could not be compared.
func withoutSnapshot(r *pb.RollbackCheck) []*pb.CheckedTransaction {
	return slices.DeleteFunc(slices.Clone(r.GetRolledBack()), func(tx *pb.CheckedTransaction) bool { return tx.GetSnapshotError() == "" })
}

func verdictText(r *pb.RollbackCheck) string {
	verdict := "FAILED"
	switch {
	case r.GetPassed():
		verdict = "PASSED"
	case r.GetInconclusive():
		verdict = "INCONCLUSIVE"
	}

	rolledBack := counted(len(r.GetRolledBack()), "transaction") + " rolled back"
	if expected := int(r.GetExpectedTransactions()); len(r.GetRolledBack()) != expected {
		rolledBack += fmt.Sprintf(" (expected %d)", expected)
	}
	blindSpots := 0
	for _, db := range r.GetDatabases() {
		blindSpots += len(db.GetBlindSpots())
	}

	incomplete := len(r.GetFailed()) + len(withoutSnapshot(r))
	return fmt.Sprintf("%s: %s, %s changed", verdict, rolledBack, counted(len(r.GetChanges()), "table")) +
		when(incomplete > 0, ", "+counted(incomplete, "transaction")+" not checked to the end") +
		when(len(r.GetSharedIds()) > 0, ", "+counted(len(r.GetSharedIds()), "idempotency key")+" shared") +
		when(len(r.GetUnchecked()) > 0, ", "+counted(len(r.GetUnchecked()), "database")+" not checked") +
		when(blindSpots > 0, ", but "+counted(blindSpots, "finding")+" could hide an escaped write")
}

// counted returns "no table", "1 table" or "2 tables".
func counted(n int, noun string) string {
	if n == 0 {
		return "no " + noun
	}
	return fmt.Sprintf("%d %s%s", n, noun, when(n > 1, "s"))
}
