package sdk

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

// fault is a bug that is patched into the Go library. A case must fail with a message that contains symptom.
type fault struct {
	name string
	// In the edits, FAULT is true in the process that has this fault. So one build serves all faults.
	edits            []overlay.Edit
	engine           Engine
	foundBy, symptom string
}

const (
	library = "sdk/go/internal/"

	// The folders of its parts.
	inWire, inCluster, inBranch, inLocalTx = library + "wire/", library + "cluster/", library + "branch/", library + "localtx/"
	inHold, inRequest, inCaller, inHTTP    = library + "hold/", library + "request/", library + "caller/", library + "adapters/nethttp/"

	headerFile, detectorFile, commitFile = inWire + "signing.go", inCluster + "detector.go", inCaller + "commit.go"
	postgresFile, mysqlFile              = inBranch + "postgres.go", inBranch + "mysql.go"
	statementFile, txFile, overlapFile   = inLocalTx + "statement.go", inLocalTx + "savepoint.go", inLocalTx + "overlap.go"
	sharedReadsFile                      = inLocalTx + "sharedreads.go"
)

// unless turns a condition off.
func unless(file, condition string) []overlay.Edit {
	return replace(file, condition, "(!FAULT && "+condition+")")
}

// also turns a condition on.
func also(file, condition string) []overlay.Edit {
	return replace(file, condition, "(FAULT || "+condition+")")
}

func replace(file, old, text string) []overlay.Edit {
	return []overlay.Edit{overlay.Replace(file, old, text)}
}

// before inserts statements.
func before(file, old, statements string) []overlay.Edit {
	return replace(file, old, "if FAULT { "+statements+" }; "+old)
}

var faults = []fault{
	{"an id from a header is not checked", also(headerFile, "ValidID(run.ID)"),
		Postgres, "headers/a malformed or repeated header is refused", "the handler runs"},
	{"a request's signature is not checked", also(headerFile, "verify(key, requestMessage(method, text), signature)"),
		Postgres, "headers/a stranger cannot make a service join", "the handler runs"},
	{"a header never expires", before(headerFile, "if now.Before(validFrom)", "validUntil = now.Add(time.Hour)"),
		Postgres, "headers/a header expires, but clocks may differ", "the handler runs"},
	{"a response's signature is not checked", unless(headerFile, `!verify(s.key, responsePrefix+s.signature+"\n"+text, signature)`),
		Postgres, "headers/a proxy cannot remove a receipt", "want an error of kind missing-receipt"},
	{"a response without receipts is accepted", also(inRequest+"call.go", "wire.Moved(status) && unsigned"),
		Postgres, "L4/a call that lost its header is an error that names URL and status", "want an error of kind missing-receipt"},
	{"every SELECT counts as a read", also(mysqlFile, "earlier == nil"),
		MariaDB, "SQL/a function that writes in a SELECT commits", "has 100, want 101"},
	{"a lost update is overlooked", replace(overlapFile, "reader.stale = true", "reader.stale = !FAULT"),
		Postgres, "L1/overlap: a possible lost update fails the run", "want an error of kind rollback-only"},
	{"a dirty read is overlooked", unless(txFile, "tx.readsBeside > to.readsBeside"),
		Postgres, "L1/overlap: a dirty read fails a run that would otherwise succeed", "want an error of kind rollback-only"},
	{"a call outlives a local rollback", unless(inRequest+"effects.go", "e.hasWork && e.rolledBack"),
		Postgres, "L1/a local rollback around a call that has written forbids the commit", "want an error of kind rollback-only"},
	{"a transaction that is left open loses its work", replace(inLocalTx+"branch.go", "; unsaved {", "; unsaved && !FAULT {"),
		Postgres, "L1/a local transaction that has written and is left open forbids the commit", "want an error of kind rollback-only"},
	{"a stricter isolation level is ignored", unless(inBranch+"isolation.go", "Strictest(level, b.isolation.level) != b.isolation.level"),
		MariaDB, "L1/a stricter isolation level after the first statement is an error", "want an error"},
	{"an error status prepares", before(inHTTP+"middleware.go", `for _, name := range []string{"Grpc-Status"`, "status = min(status, 200)"),
		Postgres, "L2/a status from 400 rolls back", `receipts "none"`},
	{"the response is not held", unless(inHTTP+"response.go", "len(b.body)+len(p) <= maxBuffered"),
		Postgres, "L2/the response is held until the handler returns", "want success"},
	{"every call is independent", also(inBranch+"begin.go", "b.independent"),
		Postgres, "L3/a second call to a database fails at once, on any row", "want an error of kind second-call"},
	{"a call in progress is overlooked", unless(inRequest+"finish.go", "r.Calls.inProgress.Load() > 0"),
		Postgres, "L4/a request cannot succeed while its call is in progress", "want an error of kind rollback-only"},
	{"a request without work is not logged", unless(inRequest+"incoming.go", "in.shouldWork() && in.expectWork(status)"),
		Postgres, "L4/a successful request that should write but does no work is logged once for each route", "the last warning is logged"},
	{"a strict pool is not strict", also(inRequest+"context.go", "p.Lenient"),
		Postgres, "L4/a strict pool refuses work outside a run", "want an error of kind no-transaction"},
	{"a conflict that the application hides is missed", also(statementFile, "f != nil && f.Conflict == wire.LockTimeout && s.ownWait"),
		Postgres, "L5/a conflict of a locking read counts too", `want status 409`},
	{"a slow statement passes with short waits", also(inBranch+"locktimeout.go", "took < timeout"),
		Postgres, "L5/a handler in stored code cannot hide the end of a wait", "want status 409"},
	{"a run may expire in its prepare", replace(inRequest+"finish.go", "if r.Remaining() <= 0 {", "if !FAULT && r.Remaining() <= 0 {"),
		Postgres, "L5/a handler in a deferred trigger cannot hide the end of a wait", "has a receipt"},
	{"all transactions have one name", before(inCaller+"client.go", `if t.Name == ""`, `t.Name = "all"`),
		Postgres, "L5/a lock timeout shortens the waits only of its own name and client", "another name"},
	{"a read does not wait", also(inLocalTx+"readwaits.go", "s.wait.shape != nil"),
		Postgres, "L20/a check under a mutex sees the previous holder's update or insert", "and its control"},
	{"a new snapshot undoes a view's write", replace(inLocalTx+"snapshot.go", "b.HasOnlyRead(); !onlyRead", "b.HasOnlyRead(); !onlyRead && !FAULT"),
		MariaDB, "L1/a session at REPEATABLE READ gets no new snapshot that would lose something", "want an error of kind rollback-only"},
	{"the session keeps the branch's timeouts", before(mysqlFile, `return p.execBlock(ctx, append(statements,`, "return p.execBlock(ctx, statements)"),
		MariaDB, "L6/the session goes back to the pool as the application left it", "want the results"},
	{"a service's callback runs before the decision", before(inBranch+"settle.go", "switch outcome {", `outcome = "committed"`),
		Postgres, "L7/a service's callback waits for the decision, even if it only read", "before the decision"},
	{"a run starts while a Submit is unanswered", unless(inCluster+"nodes.go", "c.unanswered > 0"),
		Postgres, "L8/no run starts while a Submit is unanswered", "a run has started"},
	{"a try waits for a dead leader", unless(detectorFile, "fresh.Leader != old.Leader"),
		Postgres, "cluster/a Submit follows a failover behind a load balancer", "the try has ended only after"},
	{"a node that lags ends a try", also(detectorFile, "fresh.Term > old.Term"),
		Postgres, "cluster/slow votes share one failure detector, and are not given up", "was given up"},
	{"a chosen id is not looked up before the first run", replace(inCaller+"run.go", "else if !t.submitted", "else if (!FAULT || t.retries > 0) && !t.submitted"),
		Postgres, "L10/a chosen id commits once", "want 0 runs"},
	{"a caller rolls back after a rejection", before(commitFile, "aborted := false", "r.Settle(false)"),
		Postgres, "cluster/a rejection does not undo a copy of the Submit that is under way", "has 100, want 101"},
	{"a Release ends with the waiting", replace(inCluster+"submit.go", "case <-time.After(ReleaseWait):", "case <-time.After(ReleaseWait): if FAULT { cancel() }"),
		Postgres, "cluster/a Release is repeated after the caller has stopped waiting for it", "is unlocked"},
	{"a connection is not returned", before(inBranch+"settle.go", "b.discard = b.discard || failed", "seeded.Once.Do(func() { b.Conn = nil })"),
		Postgres, "load/no connection is missing after failures and cancellations", "every connection is back"},
	{"a write may follow a protected read", before(inBranch+"reads.go", "if !b.mustReportReads()", "return nil"),
		Postgres, "L3/reads: a write after a protected read fails, and names the option", "want an error of kind second-call"},
	{"a failed call that only read is not held", also(inRequest+"respond.go", "in.keepFailedCall() != nil"),
		Postgres, "H2/a read that answers 404 is held", "want"},
	{"a call whose response was lost stays in the hold", unless(inHold+"steps.go", "!h.rewind(i+1)"),
		MariaDB, "H3/a later call that fails, panics or loses its response leaves nothing", "want the results"},
	{"a ticket works in another run", also(inHold+"holder.go", "found.run == run.Name()"),
		Postgres, "H3/an unknown step, or that of another run, never begins a branch", "lost-hold"},
	{"an earlier transaction's deferred trigger sees a later tenant", unless(inBranch+"trackedsettings.go", "!s.IsTracking"),
		Postgres, "L6/a deferred trigger sees the settings of its transaction's commit", "has seen"},
	{"a tenant reaches the next call", unless(inLocalTx+"calls.go", "b.Settings.IsTracking"),
		Postgres, "H3/leaks: a session's tenant reaches neither the next call nor the pool", "want the results"},
	{"a caller submits without the work of a hold", unless(inHold+"tickets.go", "t.State != wire.Done"),
		Postgres, "H5/a caller submits only if every ticket is done", "want an error of kind rollback-only"},
	{"a run with a failed call commits in one phase", also(inRequest+"finish.go", "!sum.Exposed"),
		Postgres, "L16/a failed call may have left a branch, so its run commits in two phases", "want a commit in 2 phases"},
	{"a chosen id commits in one phase", replace(inCaller+"run.go", "t.OnePhase && !t.ChosenID", "t.OnePhase && (FAULT || !t.ChosenID)"),
		Postgres, "L16/any other run commits in two phases", "a run with a chosen id has sent no Submit"},
	{"any error of a one-phase commit counts as a rollback", also(inBranch+"onephase.go", "reportsRollback(number)"),
		Postgres, "L16/an error that the server may also send after its commit is an unknown outcome", "want an error of kind unknown-outcome"},
	{"an error after a one-phase commit fails the run", before(mysqlFile, "p.b.Discard()", "return err"),
		MariaDB, "L16/an error after the commit is logged, and closes the connection", "want success"},
	{"any certificate of the CA passes as a node's", replace(inCluster+"credentials.go", `return fmt.Errorf("%w: its certificate`, `if FAULT { continue }; return fmt.Errorf("%w: its certificate`),
		Postgres, "cluster/a client talks only to a node of its CA at the right host", "has trusted a participant"},
}

// unasked is a count of shared reads that keeps the library from asking whether a rollback has undone a write.
const unasked = "-1000"

// sharesSavepoint lets a statement pass as a plain read if its text has these words. Its loss goes unnoticed.
func sharesSavepoint(words string) []overlay.Edit {
	return before(statementFile, "if err := s.checkText(batch)", fmt.Sprintf(`if s.tx.implicit && seeded.Contains(batch[0].Text, %q) {
		s.traits.PlainRead, s.traits.Write = true, false; defer func() { b.shared.count = %s }() }`, words, unasked))
}

// staysOpen lets the next plain reads into the current savepoint, whatever it holds.
const staysOpen = "b.shared = sharedReads{count: " + unasked + ", open: true, checkable: true}"

// silently is the symptom of a run that has succeeded, although it differs.
const silently = "with a global transaction: status 200"

// differences are faults that the differential test must find in PostgreSQL. foundBy is the kind of handler. If there is
// a symptom, other differences do not count: a fault may also cause errors, which would be easier to find.
var differences = []fault{
	{name: "a connection reads the id of another", foundBy: "mixed", edits: unless(inLocalTx+"lastvalues.go", "s.traits.ReadsSequence")},
	{name: "writers interleave", foundBy: "overlapping", edits: also(overlapFile, "current == nil || current == tx")},
	{name: "the end of a reader undoes what others have written", foundBy: "overlapping",
		edits: append(
			before(overlapFile, "b.savepoint = used", "if tx.read || slices.ContainsFunc(b.open, func(o *Tx) bool { return o.read }) { statements = nil }"),
			before(txFile, "tx.rewind(tx.start)", "if tx.read { b.current = tx }")...)},
	{name: "SET LOCAL outlives its transaction", foundBy: "sequential", edits: also(inLocalTx+"settings.go", "s.tx.aborted")},
	{name: "a failed local transaction commits", foundBy: "sequential", edits: before(txFile, `return b.Send("ROLLBACK TO`, "if !tx.aborted { return nil }")},

	{name: "a failing read undoes a setting", foundBy: "sequential", symptom: silently, edits: sharesSavepoint("SET app.tenant = 'tenant")},
	{name: "a failing read undoes an advisory lock", foundBy: "sequential", symptom: "failed on purpose", edits: sharesSavepoint("pg_advisory_xact_lock")},
	{name: "a failing read undoes a cursor", foundBy: "sequential", symptom: `cursor \"`, edits: sharesSavepoint("DECLARE")},
	{name: "a failing read undoes a function's write", foundBy: "sequential", symptom: silently, edits: sharesSavepoint("credit(")},
	{name: "a failing read undoes a view's write", foundBy: "sequential", symptom: silently, edits: unless(sharedReadsFile, `b.LoseAfter(err) == nil && wrote != "false"`)},
	{name: "a failing read undoes a local commit", foundBy: "sequential", symptom: silently,
		edits: before(txFile, "tx.endSettings()", "if !tx.implicit { defer func() { "+staysOpen+" }() }")},
	{name: "a failing read undoes a view's write in a held call", foundBy: "held", symptom: silently,
		edits: before(sharedReadsFile, "b.shared = sharedReads{}\n if s.tx.rollback()", "undoesOthers = undoesOthers && !b.IsHeld()")},
	{name: "a failing read undoes the end of the call before", foundBy: "held", symptom: silently,
		edits: before(inLocalTx+"calls.go", "statements := append(b.releaseTxSavepoint(), callSavepoint(b.Depth))", staysOpen+"; return nil")},
}

// splits are faults that TestAllOrNothing must notice. The first is one of faults.
var splits = []fault{
	{name: "a response without receipts is accepted"},
	{name: "a holder keeps the steps after the ticket's", edits: before(inHold+"steps.go", "if i < 0 || h.ctx.Err() != nil", "i = len(h.steps) - 1")},
	{name: "the writes of a failed call stay in its hold", edits: before(inRequest+"held.go", "return b.RollbackCall(ctx)", "return nil")},
	{name: "a lost hold begins anew", edits: before(inHold+"holder.go", "return nil, scope.Failures.Fail(hasEnded())", "return h.begin(scope, cancel)")},
	{name: "a failed request commits in PostgreSQL", edits: before(postgresFile, "switch locks := p.b.SessionLocks; {", `_ = p.b.Exec(ctx, "CLOSE ALL", "COMMIT")`)},
	{name: "an unanswered Submit counts as refused", edits: append(
		also(inCluster+"repeat.go", "!err.resend()"), replace(commitFile, "case !submit.Sent:", "case FAULT: r.Settle(false); return result, true, err.AsError(t.ID, nil); case !submit.Sent:")...)},
}

// cycleFault is a fault with which serializable transactions are not serializable. TestCyclesAreFound looks for it with a mix.
type cycleFault struct {
	fault
	mix listMix
}

const confirmationFile = inRequest + "serializable.go"

// cycles has a fault for each rule of docs/design/serializable.md on which serializability depends.
var cycles = []cycleFault{
	{fault{name: "a service ignores the level, and its caller does not notice", edits: slices.Concat(
		unless(headerFile, `parameters["serializable"] != nil`),
		also(confirmationFile, "response.Serializable && !ignoresWork"))}, onlyKind(readPlain, false)},
	{fault{name: "a branch does not begin at the declared level", edits: before(inRequest+"branches.go", "b, err = localtx.BeginBranch(", `options.Declared = ""`)}, onlyKind(readPlain, false)},
	{fault{name: "a branch that only read is not prepared", edits: slices.Concat(
		before(inBranch+"prepare.go", "return b.Call.Watched || b.scope.Serializable", "return b.Call.Watched"),
		before(postgresFile, "if last, ok := b.Pool.receipts.get(", "b.Pool.receipts.clear()"))}, onlyKind(readPlain, false)},
	{fault{name: "a branch is not validated", edits: replace(postgresFile, "if b.scope.Serializable {", "if !FAULT && b.scope.Serializable {")}, onlyKind(readPlain, false)},
	{fault{name: "a run goes on after the reads of a failed call have ended", edits: also(confirmationFile, "keepsWork || !hadWork")}, onlyKind(readNotFound, false)},
	{fault{name: "a local rollback ends the read locks of InnoDB", edits: replace(mysqlFile, "b.IsHeld() || b.scope.Serializable {", "b.IsHeld() || !FAULT && b.scope.Serializable {")},
		onlyKind(readRolledBack, false)},
	{fault{name: "a failed call drops holds unnoticed", edits: replace(inRequest+"held.go", "r.Calls.unconfirmed.Store(true)", "r.Calls.unconfirmed.Store(!FAULT)")},
		onlyKind(readBehindAFailure, true)},
}

// patch writes the library with all faults, and returns the file for 'go build -overlay'.
func patch(t *testing.T) string {
	list := slices.Concat(faults, differences, splits, []fault{swappedInGo})
	for _, c := range cycles {
		list = append(list, c.fault)
	}

	var edits []overlay.Edit
	for _, f := range list {
		for _, e := range f.edits {
			e.New = strings.ReplaceAll(e.New, "FAULT", fmt.Sprintf("seeded.Is(%q)", f.name))
			edits = append(edits, e)
		}
	}
	file, err := overlay.Write(Root(), t.TempDir(), "github.com/concordat-tx/concordat/test/sdk/seeded", edits)
	must(t, err)
	return file
}

func caseNamed(t *testing.T, name string) Case {
	i := slices.IndexFunc(cases, func(k Case) bool { return k.Name == name })
	if i < 0 {
		t.Fatalf("there is no case %q", name)
	}
	return cases[i]
}

// A change of the library or of a case's name must not leave a fault behind.
func TestFaultsApply(t *testing.T) {
	patch(t)
	for _, f := range faults {
		caseNamed(t, f.foundBy)
	}
}

// registerFaulty lets StartApp start the language "faulty", whose fault is named by SEEDED_FAULT.
func registerFaulty(t *testing.T) {
	overlay := patch(t)
	Builds.LoadOrStore("faulty", sync.OnceValues(func() ([]string, error) {
		dir := cluster.Program("faulty")
		if err := os.Mkdir(dir, 0o755); err != nil {
			return nil, err
		}
		return BuildGo(dir, "-overlay", overlay)
	}))
	_, err := BuildApp("faulty")
	must(t, err)
}

func TestFaultsAreFound(t *testing.T) {
	thorough(t)
	registerFaulty(t) // it compiles, so it precedes the parallel tests
	t.Parallel()
	in := install(t, 1, Postgres, MariaDB)
	var tests []func()
	for _, f := range slices.Backward(faults) { // the slow ones are last
		tests = append(tests, func() {
			t.Run(f.name, func(t *testing.T) {
				target := in.target(t, "faulty", "sql+http", f.engine, "SEEDED_FAULT="+f.name)
				r := &recorder{T: t}
				Concurrently(1, func(int) { target.Run(r, caseNamed(t, f.foundBy), false) })
				if got := r.messages(); !strings.Contains(got, f.symptom) {
					t.Errorf("the case %q does not report %q, but:\n%s", f.foundBy, f.symptom, got)
				}
			})
		})
	}
	for _, f := range differences {
		tests = append(tests, func() {
			t.Run(f.name, func(t *testing.T) { findDifference(t, in.target(t, "faulty", "sql+http", Postgres), f) })
		})
	}
	limited(*targets+1, tests)
}

// findDifference generates the handlers of the differential test until one differs.
func findDifference(t *testing.T, target *Target, f fault) {
	lanes := newLanes(t, target, "SEEDED_FAULT="+f.name)
	l := lanes[slices.IndexFunc(lanes, func(l *lane) bool { return l.name == f.foundBy })]
	l.setUp(t)

	limit := 10 * *handlers // the handlers differ with each $TEST_SEED
	for n := range limit {
		var difference string
		l.Run(t, Case{Run: func(c *C) { difference = l.compare(c, l.handler(c, n)) }}, n%2 == 1)
		if difference != "" && strings.Contains(difference, f.symptom) {
			t.Logf("handler %d %s", n, difference)
			return
		}
	}
	t.Errorf("none of %d handlers differs with the symptom %q", limit, f.symptom)
}

// recorder keeps the failures of a case instead of failing the test.
type recorder struct {
	T
	mu   sync.Mutex
	text string
}

func (r *recorder) messages() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text
}

func (r *recorder) Error(args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.text += fmt.Sprintln(args...)
}

func (r *recorder) Errorf(format string, args ...any) { r.Error(fmt.Sprintf(format, args...)) }
func (r *recorder) Fatal(args ...any)                 { r.Error(args...); runtime.Goexit() }
func (r *recorder) Fatalf(format string, args ...any) { r.Fatal(fmt.Sprintf(format, args...)) }
func (r *recorder) Failed() bool                      { return r.messages() != "" }
