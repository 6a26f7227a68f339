package sdk

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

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
	httpFile, transactionFile, clientFile, credentialsFile = "sdk/go/http.go", "sdk/go/transaction.go", "sdk/go/client.go", "sdk/go/credentials.go"
	requestFile, branchFile                                = "sdk/go/internal/request/request.go", "sdk/go/internal/request/branch.go"
	statementFile, headerFile                              = "sdk/go/internal/request/statement.go", "sdk/go/internal/request/header.go"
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
	{"an id from a header is not checked", unless(headerFile, "!ValidID(id)"),
		Postgres, "headers/a malformed or repeated header gets 400", "the handler runs"},
	{"a response without receipts is accepted", also(headerFile, "response == Redirected && len(values) == 0"),
		Postgres, "L4/a call that lost its header is an error that names URL and status", "want an error of kind missing-receipt"},
	{"every SELECT counts as a read", also(branchFile, "b.counters == nil"),
		MariaDB, "SQL/a function that writes in a SELECT commits", "has 100, want 101"},
	{"a rollback undoes statements on the pool", unless(statementFile, "!w.within(tx)"),
		Postgres, "L1/a statement on the pool that a local rollback would undo forbids the commit", "want an error of kind rollback-only"},
	{"a transaction that is left open loses its work", unless(statementFile, "slices.ContainsFunc(b.writers, func(w *Tx) bool { return w.within(tx) })"),
		Postgres, "L1/a local transaction that has written and is left open forbids the commit", "want an error of kind rollback-only"},
	{"a stricter isolation level is ignored", unless(statementFile, "slices.Index(levels, level) > slices.Index(levels, b.level)"),
		MariaDB, "L1/a stricter isolation level after the first statement is an error", "want an error"},
	{"an error status prepares", append(also(httpFile, "h.status < 400"), unless(httpFile, "held.status >= 400")...),
		Postgres, "L2/a status from 400 rolls back", `receipts "none"`},
	{"the response is not held", unless(httpFile, "len(h.body)+len(p) <= maxHeld"),
		Postgres, "L2/the response is held until the handler returns", "want success"},
	{"every call is independent", replace(branchFile, "strconv.FormatBool(b.independent)", "strconv.FormatBool(b.independent || FAULT)"),
		Postgres, "L3/a second call to a database fails at once, on any row", "want an error of kind second-call"},
	{"a call in progress is overlooked", unless(requestFile, "r.calls > 0"),
		Postgres, "L4/a request cannot succeed while its call is in progress", "want an error of kind rollback-only"},
	{"a strict pool is not strict", unless(branchFile, "p.Strict"),
		Postgres, "L4/a strict pool refuses work outside a run", "want an error of kind no-transaction"},
	{"a conflict that the application hides is missed", unless(statementFile, "isConflict(codes(err))"),
		MariaDB, "L5/a conflict of a locking read counts too", `want status 409`},
	{"the first branch goes on waiting long", unless(statementFile, "b.r.uses > 1"),
		Postgres, "L5/a second use shortens the wait of the first branch", "after the second use"},
	{"the session keeps the branch's timeouts", before(branchFile, `if strings.Contains(*b.pool.version.Load(), "MariaDB")`, "statements = statements[:3]"),
		MariaDB, "L6/the session goes back to the pool as the application left it", "want the results"},
	{"a service's callback runs before the decision", before(headerFile, "switch outcome {", `outcome = "committed"`),
		Postgres, "L7/a service's callback waits for the decision, even if it only read", "before the decision"},
	{"a run starts while a Submit is unanswered", unless(clientFile, "c.unanswered > 0"),
		Postgres, "L8/no run starts while a Submit is unanswered", "a run has started"},
	{"a chosen id is not looked up", replace(transactionFile, "else if !t.submitted", "else if !FAULT && !t.submitted"),
		Postgres, "L10/a chosen id commits once", "want 0 runs"},
	{"a caller rolls back after a rejection", before(transactionFile, "failed := ", "r.Settle(false)"),
		Postgres, "cluster/a rejection does not undo a copy of the Submit that is under way", "has 100, want 101"},
	{"a Release ends with the waiting", replace(transactionFile, "case <-time.After(releaseWait):", "case <-time.After(releaseWait): if FAULT { cancel() }"),
		Postgres, "cluster/a Release is repeated after the caller has stopped waiting for it", "is unlocked"},
	{"a connection is not returned", before(branchFile, "b.release(err != nil)", "seeded.Once.Do(func() { b.conn = nil })"),
		Postgres, "load/no connection is missing after failures and cancellations", "every connection is back"},
	{"any certificate of the CA passes as a node's", replace(credentialsFile, `return fmt.Errorf("%w: its certificate`, `if FAULT { continue }; return fmt.Errorf("%w: its certificate`),
		Postgres, "cluster/a client talks only to a node of its CA at the right host", "has trusted a participant"},
}

// splits are faults that TestAllOrNothing must notice. The first is one of faults.
var splits = []fault{
	{name: "a response without receipts is accepted"},
	{name: "a failed request commits in PostgreSQL", edits: before(branchFile, `err = b.exec(ctx, "ROLLBACK")`, `_ = b.exec(ctx, "COMMIT")`)},
	{name: "an unanswered Submit counts as refused", edits: append(
		also(clientFile, "!err.repeatable()"), replace(transactionFile, `case err.reason() == "RUN_REFUSED":`, `case FAULT, err.reason() == "RUN_REFUSED":`)...)},
}

// patch writes the library with all faults, and returns the file for 'go build -overlay'.
func patch(t *testing.T) string {
	var edits []overlay.Edit
	for _, f := range slices.Concat(faults, splits) {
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
	builds.LoadOrStore("faulty", sync.OnceValues(func() ([]string, error) {
		dir := cluster.Program("faulty")
		if err := os.Mkdir(dir, 0o755); err != nil {
			return nil, err
		}
		return buildGo(dir, "-overlay", overlay)
	}))
	_, err := build("faulty")
	must(t, err)
}

func TestFaultsAreFound(t *testing.T) {
	thorough(t)
	t.Parallel()
	registerFaulty(t)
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
	limited(*targets+1, tests)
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
