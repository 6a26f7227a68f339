package branch

import (
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file has the table that classifies the errors of the databases and of Concordat's routines. All libraries have
// the same one, which their tests compare with sdk/testdata/database-errors.json.

// step is what the library was doing when an error arose.
type step string

const (
	stepBegin     step = "begin"
	stepStatement step = "statement"
	stepPrepare   step = "prepare"
	stepCommit    step = "commit"
)

// kind says how the library reacts to an error.
type kind string

const (
	kindOrdinary        kind = ""                 // the application may handle it
	kindConflict        kind = "conflict"         // the run fails, and may be retried
	kindExhausted       kind = "exhausted"        // the same, for lack of a resource
	kindRollbackOnly    kind = "rollback-only"    // the run fails
	kindSecondCall      kind = "second-call"      // the run already has a branch in this database
	kindNotReady        kind = "not-ready"        // the database takes no branches at the moment
	kindMaintenance     kind = "maintenance"      // it will take them soon, so the branch begins again; otherwise a conflict
	kindNotSetUp        kind = "not-set-up"       // a routine is missing or forbidden
	kindListedSettings  kind = "listed-settings"  // the branch begins again; see SettingsList
	kindScopedSettings  kind = "scoped-settings"  // the same
	kindOutdatedReceipt kind = "outdated-receipt" // the branch asks for a current receipt, and prepares again; otherwise a conflict
)

// class is a row of the table.
type class struct {
	// An error belongs to the first row whose conditions it meets. A state without a number matches only PostgreSQL's
	// errors, unless it is one of the routines, which begin with YC.
	state  string
	number int
	step   step   // empty for every step
	words  string // a part of the message

	kind     kind
	conflict string // the kind of conflict
	name     string // a routine's message may give a more exact one

	message, advice string // they precede and follow the database's message
}

var errorTable = []class{
	{state: "YC001", kind: kindSecondCall, name: "second-call"},
	{state: "YC002", kind: kindNotReady},
	{state: "YC003", kind: kindRollbackOnly, name: "transaction-control", message: "the application ended the branch's database transaction; use the pool's BeginTx"},
	{state: "YC004", kind: kindRollbackOnly, name: "session-lock", message: "the database rejected a session lock or a temporary table"},
	{state: "YC005", kind: kindRollbackOnly, name: "setting-changed", message: "the database rejected a change of a setting or another side effect"},
	{state: "YC006", step: stepBegin, words: "settings to compare", kind: kindListedSettings},
	{state: "YC007", kind: kindRollbackOnly, name: "transactions-overlap", message: "the database rejected a write"},
	{state: "YC008", step: stepBegin, words: "settings to compare", kind: kindScopedSettings},
	{state: "YC009", step: stepBegin, kind: kindMaintenance, conflict: wire.Interrupted},

	{state: "40001", step: stepPrepare, words: "outdated information", kind: kindOutdatedReceipt, conflict: wire.Interrupted},
	{state: "40001", words: "[database-interrupted]", kind: kindConflict, conflict: wire.Interrupted},
	{state: "40001", words: "[server-not-admitted]", kind: kindConflict, conflict: wire.Interrupted},
	{state: "40001", kind: kindConflict, conflict: wire.Serialization},
	{state: "40P01", kind: kindConflict, conflict: wire.Deadlock},
	{state: "55P03", kind: kindConflict, conflict: wire.LockTimeout},
	{state: "3F000", step: stepBegin, kind: kindNotSetUp, name: "not-set-up"},
	{state: "42883", step: stepBegin, kind: kindNotSetUp, name: "not-set-up"},
	{state: "53200", step: stepPrepare, kind: kindExhausted, name: "too-many-prepared", message: "the database has no room for another prepared transaction"},
	{
		state: "0A000", step: stepPrepare, words: "NOTIFY", kind: kindRollbackOnly, name: "cannot-prepare",
		message: "a trigger or function sent NOTIFY, which PostgreSQL cannot prepare; " + AdviceNotify,
	},
	{
		state: "0A000", step: stepPrepare, kind: kindRollbackOnly, name: "cannot-prepare", message: "PostgreSQL cannot prepare the branch",
		advice: "Use ordinary tables and cursors instead of temporary tables, foreign tables and cursors WITH HOLD. " +
			"REFRESH MATERIALIZED VIEW CONCURRENTLY uses a temporary table too. Release session locks before the request ends",
	},

	{number: 1020, words: "[database-interrupted]", kind: kindConflict, conflict: wire.Interrupted},
	{number: 1020, words: "[server-not-admitted]", kind: kindConflict, conflict: wire.Interrupted},
	{number: 1020, kind: kindConflict, conflict: wire.Serialization},
	{number: 1205, kind: kindConflict, conflict: wire.LockTimeout},
	{number: 3572, kind: kindConflict, conflict: wire.LockTimeout},
	{number: 1213, kind: kindConflict, conflict: wire.Deadlock},
	{number: 1614, kind: kindConflict, conflict: wire.Deadlock},
	{number: 1613, kind: kindConflict},
	{number: 1305, step: stepBegin, kind: kindNotSetUp, name: "not-set-up"},
	{number: 1370, step: stepBegin, kind: kindNotSetUp, name: "not-set-up"},
	{number: 1399, kind: kindRollbackOnly, name: "transaction-control", message: "a statement tried to commit, as DDL does implicitly; run it before or after the transaction"},
}

// classify returns the row of an error, or the zero class for an ordinary one.
func classify(err error, step step) class {
	state, number := codes(err)
	for _, c := range errorTable {
		hasCode := c.number == number && (number != 0 || c.state == state) || c.state == state && strings.HasPrefix(state, "YC")
		if hasCode && (c.step == "" || c.step == step) && strings.Contains(err.Error(), c.words) {
			return c
		}
	}
	return class{}
}
