package sdk

import (
	"regexp"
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
	viewSetting        feature = "a view that changes a setting among plain reads"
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
	// refusal is a regular expression for the error in lower case, so that a feature excuses no other failure.
	// Without it, the handler must not be refused, and the test computes the result to expect.
	refusal string
	// section is the page or section of the manual that admits the difference. TestLinks in test/arch checks that it exists.
	section string
}{
	overlappingWriters: {"uncommitted writes", unsupported},
	racingWriters:      {"uncommitted writes|open after an error|may have read its writes", unsupported},
	dirtyRead:          {"may have read its writes", unsupported},
	sessionLock:        {"session lock would be released", unsupported},
	notification:       {"cannot prepare notify", unsupported},
	stricterIsolation:  {"isolation level was set too late", unsupported},
	undeclaredSetting:  {"has changed the setting search_path", unsupported},
	readOnlyWrite:      {"read-only local transaction wrote", unsupported},
	sharedSnapshot:     {oldSnapshot, unsupported},
	viewWrite:          {"a read had a side effect", unsupported},
	viewSetting:        {"shared its savepoint", unsupported},
	ignoredError:       {"ignored a later error", unsupported},
	lostID:             {"an id that another connection", unsupported},
	lostDiagnostics:    {"the wrong statement", unsupported},
	openSetting:        {"changed a session setting", unsupported},
	suspension:         {"would commit even if the concordat transaction rolls back", unsupported},
	deferredViolation:  {"deferred_n_key", postgresGuide},
	uncommittedRead:    {"", behavioural},
	failedRequest:      {"", behavioural},
	lateAccessMode:     {"", minorDifferences},
	savepointListener:  {"", minorDifferences},
}

func refusesFor(r Response, f feature) bool {
	refusal := knownDifferences[f].refusal
	return refusal != "" && regexp.MustCompile(refusal).MatchString(strings.ToLower(string(r.Body)))
}
