package branch

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// In PostgreSQL, a branch is an ordinary transaction that ends with PREPARE TRANSACTION. Most of the logic lives in
// Concordat's own stored routines, which are installed in the concordat schema and shared by the libraries for all
// languages. For example, name_branch decides whether the branch needs a prepare and returns its receipt, and
// mark_branch writes the marker row. In a serializable run, validate_branch then checks the prepared branch for
// conflicts with other transactions.

var postgresDialect = Dialect{
	Syntax: PostgresSyntax,

	NestsSavepoints:        true,
	ErrorAborts:            true,
	RollbackReleasesLocks:  true,
	RollbackUndoesSettings: true,

	CachedSubtransactions: 64,

	BeginSharedReads:   "CALL concordat.begin_shared_reads(%d)",
	SelectSharedWrites: "SELECT concordat.shared_reads_have_written(%d, $1)::pg_catalog.text",

	SetReadOnly:   "SET LOCAL transaction_read_only = on",
	ForbidWrites:  "CALL concordat.forbid_writes()",
	CheckNoWrites: "CALL concordat.check_no_writes()",
	ApplyReadOnlyDefault: "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)" +
		" WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool",

	Settings: postgresSettings{},
	Locks:    postgresLocks{},
	SessionLockAdvice: "this SQL takes and releases a session lock, which would end before the global commit; send the " +
		"lock and the unlock as separate statements, or use pg_advisory_xact_lock",

	timesShortWaits:        true,
	batchesStatements:      true,
	selectIsolation:        "SHOW transaction_isolation", // unaffected by later changes to the default
	selectDefaultIsolation: "SHOW default_transaction_isolation",
	selectParticipant:      "SELECT concordat.participant_name()",
}

// postgresSettings implements SettingRoutines, which stop a SET LOCAL from outliving its local transaction.
type postgresSettings struct{}

func (postgresSettings) Save(local, session []string) string {
	return fmt.Sprintf("CALL concordat.save_settings('%s', '%s')", strings.Join(local, " "), strings.Join(session, " "))
}

func (postgresSettings) Keep(session []string) string {
	return fmt.Sprintf("CALL concordat.keep_settings('%s')", strings.Join(session, " "))
}

func (postgresSettings) Resume(values string) string {
	return "CALL concordat.resume_settings('" + values + "')"
}

func (postgresSettings) EndEarlierTransactions(names []string) string {
	return fmt.Sprintf("CALL concordat.end_earlier_transactions('%s')", strings.Join(names, " "))
}

func (postgresSettings) CheckEarlierTransactions(names []string) string {
	return fmt.Sprintf("CALL concordat.check_earlier_transactions('%s')", strings.Join(names, " "))
}

func (postgresSettings) Restore() string        { return "SELECT concordat.restore_settings()" }
func (postgresSettings) EndSharedReads() string { return "CALL concordat.end_shared_reads()" }
func (postgresSettings) Suspend() string        { return "SELECT concordat.suspend_settings()" }
func (postgresSettings) EndCall() string        { return "CALL concordat.end_call()" }

// postgresLocks implements LockRoutines, which make the application's advisory locks last until the global commit.
type postgresLocks struct{}

func (postgresLocks) Keep(exempt string) string {
	return "SELECT concordat.keep_locks($1" + exemptArgument(exempt) + ")"
}

func (postgresLocks) Transfer(kept, exempt string) string {
	return "CALL concordat.transfer_locks(" + quote(kept) + exemptArgument(exempt) + ")"
}

func exemptArgument(exempt string) string {
	if exempt == "" {
		return ""
	}
	return ", " + quote(exempt)
}

func quote(locks string) string { return "'" + strings.ReplaceAll(locks, "'", "''") + "'" }

// revision is that of the routines which this library needs.
const revision = 9

// postgresProtocol implements a branch as a PostgreSQL prepared transaction.
type postgresProtocol struct{ b *Branch }

// begin starts the transaction, calls begin_branch and executes the given statements, all in one round trip.
func (p postgresProtocol) begin(ctx context.Context, then []string) error {
	b := p.b
	b.Settings.IsTracking = b.Settings.list != NoSettings

	statements := []string{"BEGIN"}
	if b.isolation.level != "" {
		statements[0] += " ISOLATION LEVEL " + b.isolation.level
	}
	if b.Settings.IsTracking { // the application's stored functions may change settings, so save them to restore later
		statements = append(statements, fmt.Sprintf("CALL concordat.remember_settings(%t)", b.Settings.SharesReads()))
	}
	statements = append(statements, fmt.Sprintf("CALL concordat.begin_branch(%s, %d, %d, waits => '%s', began => %d)",
		b.beginArguments(), revision, lockKey(b.scope.Run), b.waitPolicy(), b.scope.BeganMillis))
	if err := b.Exec(ctx, append(statements, then...)...); err != nil || !b.SessionLocks.mayPredate {
		return err
	}
	return p.findExemptLocks(ctx)
}

// findExemptLocks lists the locks that a marked connection holds, before a statement of the branch can take another.
func (p postgresProtocol) findExemptLocks(ctx context.Context) (err error) {
	b := p.b
	b.SessionLocks.Exempt, err = first(b.Conn.Query(ctx, "SELECT concordat.exempt_locks()"))
	if err == nil && b.SessionLocks.Exempt == "" {
		unmark(b.Conn)
	}
	return err
}

// lockKey returns the key of the advisory lock that begin_branch uses to detect a second branch of the same run. The
// result matches that of Concordat's stored routine lock_key.
func lockKey(run string) int64 {
	hash := sha256.Sum256([]byte(run))
	return int64(binary.BigEndian.Uint64(hash[:]))
}

// needsPrepare reports whether the branch has anything to prepare and, if so, sets its receipt.
func (p postgresProtocol) needsPrepare(ctx context.Context, step step) (bool, error) {
	b := p.b

	// If the branch certainly needs a prepare, skip name_branch and build the receipt from the previous receipt on this
	// connection. This saves a round trip, and is safe because mark_branch rejects a receipt that has become stale, for
	// example after a failover.
	//
	// A receipt has the form PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE. Only PARTICIPANT and OWNER come from the server.
	if last, ok := b.Pool.receipts.get(b.Conn.Physical()); ok && (b.Effects.ChangedRows || b.scope.Serializable) {
		b.hasDerivedReceipt = true
		owner, _, _ := strings.Cut(last.Qualifier, ":")
		return true, b.setReceipt(fmt.Sprintf("%s=%s:%s:%s:%012x", last.Participant, b.scope.Run, owner, wire.Millis(b.scope.Remaining()), rand.Uint64()>>16))
	}

	needed, notifying, err := p.askForReceipt(ctx, b.isPreparedEvenIfOnlyRead())
	if needed || err != nil || step == stepCommit { // a commit in one phase may deliver notifications
		return needed, err
	}
	if notified, err := b.mayHaveNotified(notifying); !notified {
		return false, err
	}
	needed, _, err = p.askForReceipt(ctx, true)
	return needed, err
}

// askForReceipt calls name_branch, which returns NULL if the branch can end without a prepare. In that case, it also
// returns the pattern for the stored code that sends notifications.
func (p postgresProtocol) askForReceipt(ctx context.Context, evenIfOnlyRead bool) (needed bool, notifying string, _ error) {
	b := p.b
	mayLock := b.Effects.SentWrite || b.SessionLocks.AreUsed
	rows, err := b.Conn.Query(ctx, fmt.Sprintf("SELECT concordat.name_branch(%t, %t), concordat.notifying_code()", evenIfOnlyRead, mayLock))
	if err != nil || len(rows) == 0 {
		return false, "", err
	}
	text := rows[0][0]
	if text == "" {
		return false, rows[0].last(), nil
	}
	if err := b.setReceipt(text); err != nil {
		return false, "", err
	}
	b.Pool.receipts.put(b.Conn.Physical(), b.receipt, b.Pool.Open())
	return true, "", nil
}

// prepare prepares the transaction. If mark_branch rejects a derived receipt, a savepoint keeps the branch usable, and the
// library asks for a current one.
func (p postgresProtocol) prepare(ctx context.Context, closing []string) error {
	if !p.b.hasDerivedReceipt {
		return p.markAndPrepare(ctx, closing)
	}
	if err := p.markAndPrepare(ctx, append(slices.Clip(closing), "SAVEPOINT concordat_mark")); classify(err, stepPrepare).kind != kindOutdatedReceipt {
		return err
	}

	if err := p.b.Exec(ctx, "ROLLBACK TO SAVEPOINT concordat_mark"); err != nil {
		return err
	}
	if _, _, err := p.askForReceipt(ctx, true); err != nil {
		return err
	}
	return p.markAndPrepare(ctx, nil)
}

// markAndPrepare writes the marker and prepares the transaction. If a service will poll for the outcome, watchedUntil
// tells the database how long to keep the marker.
func (p postgresProtocol) markAndPrepare(ctx context.Context, closing []string) error {
	b := p.b
	statements := []string{fmt.Sprintf("CALL concordat.mark_branch('%s', %d)", b.receipt, b.watchedUntil), "PREPARE TRANSACTION '" + b.receipt.Branch() + "'"}

	// PREPARE TRANSACTION ends the session's transaction, so the validation runs in a short transaction of its own.
	if b.scope.Serializable {
		validate := fmt.Sprintf("CALL concordat.validate_branch('%s', %s)", b.receipt.Branch(), wire.Millis(min(b.scope.LockWait, b.scope.Remaining())))
		statements = append(statements, "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE", validate, "ROLLBACK")
	}
	return p.keep(ctx, closing, statements...)
}

func (p postgresProtocol) commitOnePhase(ctx context.Context, closing []string) error {
	return p.keep(ctx, closing, "CALL concordat.allow_one_phase_commit()", "COMMIT")
}

// endRead ends a read-only branch with COMMIT, because a rollback would undo the application's changes to the session.
func (p postgresProtocol) endRead(ctx context.Context, closing []string) error {
	return p.keep(ctx, closing, "CALL concordat.end_read_only_branch()", "COMMIT")
}

// keep ends the transaction without discarding its work. It first sends the SQL in closing, which cleans up after the
// application's local transactions, and then the statements that prepare or commit.
func (p postgresProtocol) keep(ctx context.Context, closing []string, statements ...string) error {
	err := p.b.Exec(ctx, slices.Concat(closing, statements)...)
	if err != nil { // the cause may be a failover, which makes every connection's cached receipt stale
		p.b.Pool.receipts.clear()
	}
	return err
}

func (p postgresProtocol) rollback(ctx context.Context) error {
	if err := p.endTransaction(ctx); err != nil {
		return err
	}

	// validate_branch runs after the prepare, so a branch that failed validation is still prepared, and blocks other
	// serializable branches. Rolling it back without the agent is safe, because the cluster cannot commit a branch
	// whose receipt was never sent. An error is ignored: either the branch was never prepared, or the agent will roll
	// it back later.
	if p.b.scope.Serializable && p.b.triedToPrepare {
		_ = p.settle(ctx, false)
	}
	return nil
}

// endTransaction rolls back and releases any session locks that the branch took, so that the connection does not return
// to the pool holding them. Both statements share one round trip, because a connection pooler could route a second
// round trip to a different session. If the branch took no session locks, existing locks are left alone, since the
// application may have taken them when the pool opened the connection.
func (p postgresProtocol) endTransaction(ctx context.Context) error {
	switch locks := p.b.SessionLocks; {
	case !locks.AreUsed:
		return p.b.Exec(ctx, "ROLLBACK")
	case locks.Exempt != "":
		return p.b.Exec(ctx, "ROLLBACK", "CALL concordat.release_locks("+quote(locks.Exempt)+")")
	}
	return p.b.Exec(ctx, "ROLLBACK", "SELECT pg_catalog.pg_advisory_unlock_all()")
}

func (p postgresProtocol) maySettle() bool { return true }

func (p postgresProtocol) settle(ctx context.Context, commit bool) error {
	if commit {
		return p.b.Exec(ctx, "COMMIT PREPARED '"+p.b.receipt.Branch()+"'")
	}
	return p.b.Exec(ctx, "ROLLBACK PREPARED '"+p.b.receipt.Branch()+"'")
}

// outcome asks the database whether the branch has committed. The query uses parameters, because literals would add an
// entry per branch to the driver's statement cache.
func (p postgresProtocol) outcome(ctx context.Context, conn Conn) (string, error) {
	return first(conn.Query(ctx, "SELECT concordat.branch_outcome($1, $2)", p.b.receipt.Branch(), p.b.watchedUntil))
}

func (p postgresProtocol) protectedReads(ctx context.Context, level string) (string, error) {
	return first(p.b.Conn.Query(ctx, "SELECT concordat.protected_reads("+level+")"))
}

func (p postgresProtocol) limitLockWaits() []string {
	if !p.b.isTimed() {
		return nil
	}
	return []string{"SELECT concordat.shorten_timeout('lock_timeout', " + wire.Millis(p.b.scope.LockWait) + ")"}
}

func (p postgresProtocol) restoreVariables() []string { return nil }

// beforeRead does nothing, because PostgreSQL can report directly whether anything has been written since a savepoint.
// With MySQL, the library must instead compare the session's row counters before and after a read.
func (p postgresProtocol) beforeRead(context.Context, *Writes) error { return nil }

// hasWritten reports whether the local transaction tx (or the whole request, if tx is nil) has written. The
// savepoint_has_written routine identifies the savepoint to inspect by its nesting depth. Each call in a hold adds one
// level, and the local transaction adds one more.
func (p postgresProtocol) hasWritten(ctx context.Context, tx *Writes) (bool, error) {
	depth := p.b.Depth
	if tx != nil {
		depth++
	}

	answer, err := first(p.b.Conn.Query(ctx, fmt.Sprintf("SELECT concordat.savepoint_has_written(%d)::pg_catalog.text", depth)))
	return answer != "false", err
}
