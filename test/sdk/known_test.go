package sdk

import (
	"os"
	"regexp"
	"strings"
	"testing"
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
	// The manual admits the difference in this page or section, with these words.
	section, sentence string
}{
	overlappingWriters: {"uncommitted writes", unsupported, "Two local transactions are open at the same time, and both write"},
	racingWriters:      {"uncommitted writes|open after an error|may have read its writes", unsupported, "Two local transactions are open at the same time"},
	dirtyRead:          {"may have read its writes", unsupported, "one rolls back a write that the other may have read"},
	sessionLock:        {"session lock would be released", unsupported, "`GET_LOCK`"},
	notification:       {"cannot prepare notify", unsupported, "`NOTIFY` and `LISTEN`"},
	stricterIsolation:  {"isolation level was set too late", unsupported, "requests a stricter isolation level after the request's first statement"},
	undeclaredSetting:  {"has changed the setting search_path", unsupported, "a function that changes a setting [with no declared scope]"},
	readOnlyWrite:      {"read-only local transaction wrote", unsupported, "a read-only local transaction or session writes"},
	sharedSnapshot:     {oldSnapshot, unsupported, "reading outside the request's first local transaction"},
	viewWrite:          {"a read had a side effect", unsupported, "a view that writes before a later read fails"},
	viewSetting:        {"shared its savepoint", unsupported, "a view that changes a setting"},
	ignoredError:       {"ignored a later error", unsupported, "a local transaction writes, catches a database error and then commits"},
	lostID:             {"an id that another connection", unsupported, "after its writes have alternated with those of another connection"},
	lostDiagnostics:    {"the wrong statement", unsupported, "a statement of another connection or of the library comes directly before"},
	openSetting:        {"changed a session setting", unsupported, "changes a session setting and stays open while another connection is used"},
	suspension:         {"would commit even if the concordat transaction rolls back", unsupported, "`REQUIRES_NEW` and `NOT_SUPPORTED`"},
	deferredViolation:  {"deferred_n_key", postgresGuide, "deferred constraints are checked when the request ends"},
	uncommittedRead:    {"", behavioural, "Connections or ORM sessions within a request see each other's uncommitted writes"},
	failedRequest:      {"", behavioural, "A failed request rolls back completely"},
	lateAccessMode:     {"", minorDifferences, "The TypeScript library also accepts `SET TRANSACTION` after `BEGIN`"},
	savepointListener:  {"", minorDifferences, "SQLAlchemy calls `after_commit` listeners when a savepoint commits"},
}

func refusesFor(r Response, f feature) bool {
	refusal := knownDifferences[f].refusal
	return refusal != "" && regexp.MustCompile(refusal).MatchString(strings.ToLower(string(r.Body)))
}

func TestManualAdmitsKnownDifferences(t *testing.T) {
	for f, known := range knownDifferences {
		path, anchor, _ := strings.Cut(known.section, "#")
		page, err := os.ReadFile("../../" + path)
		must(t, err)

		section := strings.ToLower(string(page))
		if anchor != "" {
			_, section, _ = strings.Cut(section, "\n## "+strings.ReplaceAll(anchor, "-", " ")+"\n")
			section, _, _ = strings.Cut(section, "\n## ")
		}
		if !strings.Contains(section, strings.ToLower(known.sentence)) {
			t.Errorf("the test tolerates %s, but %s does not say %q", f, known.section, known.sentence)
		}
	}
}
