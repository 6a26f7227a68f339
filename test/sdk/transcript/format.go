package transcript

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

// ofDrivers matches what drivers, pools and Django send by themselves to set up, check or tidy a connection. Whether they
// do depends on timing.
var ofDrivers = regexp.MustCompile(`(?is)^(` + strings.Join([]string{
	``, `-- ping`, `DEALLOCATE .*`, `SET application_name .*`, `SET extra_float_digits .*`, `SELECT set_config\('TimeZone'.*`,
	`SET NAMES .*`, `SET character_set_results .*`, `SET sql_mode=CONCAT.*`, `/\* mysql-connector-j.*`, `SELECT VERSION\(\),\s+@@sql_mode.*`,
}, "|") + `)$`)

// holdPing is what a service sends each second on the connections of an idle hold. No program may use this statement.
const holdPing = "SELECT 1"

const runPattern = `[\w.-]+:[A-Za-z0-9]{8,15}`

// placeholders replace what differs from one run or release to the next.
var placeholders = []pattern{
	{regexp.MustCompile(`\('` + runPattern + `', \d+, \d+,`), "('ID:RUN', TIMEOUT, LOCK_WAIT,"},
	{regexp.MustCompile(`(LOCK_WAIT, \w+, [^,)]+), \d+, -?\d+,`), "$1, REVISION, KEY,"},
	{regexp.MustCompile(`(LOCK_WAIT, [^)]+ )\d{13}\)`), "${1}BEGAN)"},
	{regexp.MustCompile(`(LEAST\(@@\w+), \d+\)`), "$1, SECONDS)"},
	{regexp.MustCompile(`'[\w.-]+=` + runPattern + `:[^']+'`), "'RECEIPT'"},
	{regexp.MustCompile(`'` + runPattern + `','[^']+'`), "XID"},
	{regexp.MustCompile(`'` + runPattern + `:[^']+'`), "'BRANCH'"},
	{regexp.MustCompile(`IS_USED_LOCK\('[^']+'\)`), "IS_USED_LOCK('QUALIFIER')"},
	{regexp.MustCompile(`(validate_branch\w*\('BRANCH'), \d+`), "$1, WAIT"},
	{regexp.MustCompile(`(await_writers\(.*), '?\d+'?, ('\{\}')`), "$1, LIMIT, $2"},
	{regexp.MustCompile(`\n(\) SELECT branch)`), "$1"},
	{regexp.MustCompile(`\b\d{13}\)`), "UNTIL)"},
	{regexp.MustCompile("`concordat_\\w+`"), "`concordat_DB`"},
}

var undoneReads = regexp.MustCompile(`shared_reads_have_written\(\d+, '((?:[0-9a-f]{2})+)'`)

var settles = regexp.MustCompile(`^(COMMIT PREPARED 'BRANCH'|ROLLBACK PREPARED 'BRANCH'|XA COMMIT XID)$`)

// A Transcript has a line for each round trip, error and result.
type Transcript struct {
	lines []string
	// The agent may settle a branch before its caller does, so the error and the query that follow then are left out.
	hasSettled bool
	// A service polls in the background, as often as it takes. Its query is shown once, at the end.
	poll string
}

// Add appends round trips.
func (t *Transcript) Add(trips []harness.Trip) {
	for _, trip := range trips {
		line := strings.Join(trip.Statements, "; ")
		for _, p := range placeholders {
			line = p.ReplaceAllString(line, p.text)
		}
		if match := undoneReads.FindStringSubmatch(line); match != nil {
			text, _ := hex.DecodeString(match[1]) // the pattern has matched
			line = strings.Replace(line, "'"+match[1]+"'", fmt.Sprintf("HEX(%q)", text), 1)
		}

		switch {
		case ofDrivers.MatchString(strings.TrimSpace(line)), line == holdPing:
		case strings.Contains(line, "branch_outcome"):
			if !t.hasSettled {
				t.poll = line + "\n"
			}
		case settles.MatchString(line):
			t.hasSettled = true
			t.lines = append(t.lines, line)
		case trip.Error != "":
			t.lines = append(t.lines, line, "! error "+trip.Error)
		default:
			t.lines = append(t.lines, line)
		}
	}
}

// AddResult appends the result of a command.
func (t *Transcript) AddResult(result string) { t.lines = append(t.lines, "=> "+result) }

func (t *Transcript) String() string { return strings.Join(t.lines, "\n") + "\n" + t.poll }

// Diff returns both texts as one, in the notation of a difference.
func Diff(want, got string) string {
	a, b := slices.Collect(strings.Lines(want)), slices.Collect(strings.Lines(got))

	// common[i][j] is the length of the longest common subsequence of a[i:] and b[j:].
	common := make([][]int, len(a)+1)
	for i := len(a); i >= 0; i-- {
		common[i] = make([]int, len(b)+1)
		for j := len(b) - 1; j >= 0 && i < len(a); j-- {
			if a[i] == b[j] {
				common[i][j] = common[i+1][j+1] + 1
			} else {
				common[i][j] = max(common[i+1][j], common[i][j+1])
			}
		}
	}

	var diff strings.Builder
	for i, j := 0, 0; i < len(a) || j < len(b); {
		switch {
		case i < len(a) && j < len(b) && a[i] == b[j]:
			diff.WriteString("  " + a[i])
			i++
			j++
		case j == len(b) || i < len(a) && common[i+1][j] >= common[i][j+1]:
			diff.WriteString("- " + a[i])
			i++
		default:
			diff.WriteString("+ " + b[j])
			j++
		}
	}
	return diff.String()
}
