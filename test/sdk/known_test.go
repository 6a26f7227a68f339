package sdk

import (
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A feature is something in a handler for which the manual admits a refusal or another result.
type feature string

const (
	overlappingWriters feature = "overlapping writers"
	racingWriters      feature = "writers in parallel tasks, whose timing decides how they overlap"
	dirtyRead          feature = "a read beside a writer that rolls back"
	sessionLock        feature = "a session lock"
	notification       feature = "a notification"
	stricterIsolation  feature = "a stricter isolation level later"
	deferredViolation  feature = "a violated deferred constraint"
	undeclaredSetting  feature = "a function that changes an undeclared setting"
	readOnlyWrite      feature = "a write in a read-only session of InnoDB"
	sharedSnapshot     feature = "a second snapshot in InnoDB"
	viewWrite          feature = "a failing read after a view's write"
	ignoredError       feature = "an ignored error after a write"
	lostID             feature = "a generated id after another connection's write"
	lostDiagnostics    feature = "diagnostics after an intervening statement"
	openSetting        feature = "a setting on a connection that stays open"
	suspension         feature = "a suspended transaction of Spring"
	uncommittedRead    feature = "a read beside a writer that commits"
	failedRequest      feature = "a write before an error status"
	lateAccessMode     feature = "SET TRANSACTION after BEGIN in InnoDB"
	savepointListener  feature = "a commit listener of SQLAlchemy in a savepoint"
)

const (
	unsupported      = "docs/reference/unsupported.md"
	minorDifferences = "docs/reference/differences.md"
	postgresGuide    = "docs/guides/postgres.md#before-you-enable-a-route"
	behavioural      = "docs/guides/existing-code.md#behavioural-differences"
)

// knownDifferences lists everything that the differential test tolerates. An entry applies only to a handler into which
// the generator has put its feature.
var knownDifferences = map[feature]struct {
	// refusal is the error's name in brackets, or words of the database's error, so that a feature excuses no other failure.
	// Without it, the handler must not be refused, and the test computes the result to expect.
	refusal string
	// section is the page or section of the manual that admits the difference. TestLinks in test/arch checks that it exists.
	section string
}{
	overlappingWriters: {"[transactions-overlap]", unsupported},
	racingWriters:      {"[transactions-overlap]", unsupported},
	dirtyRead:          {"[transactions-overlap]", unsupported},
	sessionLock:        {"[session-lock]", unsupported},
	notification:       {"[cannot-prepare]", unsupported},
	stricterIsolation:  {"[isolation-too-late]", unsupported},
	undeclaredSetting:  {"[setting-changed]", unsupported},
	readOnlyWrite:      {"[read-with-side-effects]", unsupported},
	sharedSnapshot:     {"[isolation-not-declared]", unsupported},
	viewWrite:          {"[read-with-side-effects]", unsupported},
	ignoredError:       {"[ignored-error]", unsupported},
	lostID:             {"[last-value-overwritten]", unsupported},
	lostDiagnostics:    {"[last-value-overwritten]", unsupported},
	openSetting:        {"[transactions-overlap]", unsupported},
	suspension:         {"[early-side-effect]", unsupported},
	deferredViolation:  {"deferred_n_key", postgresGuide},
	uncommittedRead:    {"", behavioural},
	failedRequest:      {"", behavioural},
	lateAccessMode:     {"", minorDifferences},
	savepointListener:  {"", minorDifferences},
}

func refusesFor(r Response, f feature) bool {
	refusal := knownDifferences[f].refusal
	return refusal != "" && strings.Contains(string(r.Body), refusal)
}
