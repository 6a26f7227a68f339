package schema

// Each dialect has one list of checks, in its file hazards.go. 'concordat database check', setup, dev, doctor and
// check-rollback all run that list, so they find the same hazards and use the same words for them.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Category says what a finding means for the database's users. The values appear in JSON output.
type Category string

// The categories, most severe first.
const (
	Blocker   Category = "blocker"    // setup refuses the database
	WrongData Category = "wrong_data" // data can become wrong without an error
	Refused   Category = "refused"    // a distributed transaction can fail with an error
	Other     Category = "other"      // something else can fail or slow down, such as a replica

	NotRun      Category = "not_run"      // the check failed or ran out of time
	NotReadable Category = "not_readable" // the account may not read what the check needs
	NotAnalyzed Category = "not_analyzed" // the catalog does not reveal what this code does

	Accepted Category = "accepted" // an administrator has accepted the finding for these objects
	Passed   Category = "passed"
)

// Finding is one result of a check. The field comments appear in docs/reference/json.md.
type Finding struct {
	Category    Category `json:"category"`    // blocker, wrong_data, refused, other, accepted, not_run, not_readable or not_analyzed.
	Name        string   `json:"name"`        // The name for --accept; empty if the finding needs no acceptance.
	Subject     string   `json:"subject"`     // What was checked.
	Objects     []string `json:"objects"`     // All objects concerned, sorted; empty if the finding is about the server.
	Tables      []string `json:"tables"`      // In PostgreSQL, the tables whose triggers seem to run these objects, sorted.
	Consequence string   `json:"consequence"` // What can happen.
	Fix         string   `json:"fix"`         // How to prevent that.
	Page        string   `json:"page"`        // The URL of the explanation in the manual.

	// HidesEscapes means that a write or message could survive a rollback where check-rollback does not look.
	HidesEscapes bool `json:"-"`
	// IsInherent means that every server of this product has the hazard, so that no change removes the finding.
	IsInherent bool `json:"-"`
}

// Manual returns the URL of a path below docs, such as "guides/postgres.md#advisory-locks".
func Manual(path string) string {
	return "https://github.com/concordat-tx/concordat/blob/main/docs/" + path
}

// CheckPage describes 'concordat database check', and what it cannot see.
const CheckPage = "operate/database-check.md"

// CheckTimeout is the default limit for one run of a list.
const CheckTimeout = time.Minute

// Message returns the objects and the consequence as one sentence. It names at most 20 objects.
func (f Finding) Message() string {
	if len(f.Objects) == 0 {
		return f.Consequence
	}
	return f.ListObjects(20) + ": " + f.Consequence
}

// ListObjects names at most limit objects, and as many of the tables whose triggers run them.
func (f Finding) ListObjects(limit int) string {
	if len(f.Tables) == 0 {
		return ListNames(f.Objects, limit)
	}
	return ListNames(f.Objects, limit) + ", run by writes to " + ListNames(f.Tables, limit)
}

// Advice returns the fix, with the link to the manual.
func (f Finding) Advice() string {
	advice := f.Fix
	if f.Page != "" {
		advice += " (see " + f.Page + ")"
	}
	if f.Name != "" && f.Category != Accepted {
		advice += ". After a review, you can instead run " + SetupCommand + " with --accept " + f.Name
	}
	return advice
}

// String returns the whole finding as one line, for a log or an error.
func (f Finding) String() string { return oneLine(f.Subject + ": " + f.Message() + "; " + f.Advice()) }

// oneLine escapes the line breaks and terminal controls in a text with names, which any role of a database can choose.
func oneLine(text string) string { return rpc.Escape(text, math.MaxInt) }

// Proto returns the finding in the form that doctor prints.
func (f Finding) Proto() *pb.Finding {
	level := pb.Finding_ADVICE
	switch f.Category {
	case Blocker:
		level = pb.Finding_BROKEN
	case NotReadable, NotAnalyzed:
		level = pb.Finding_UNKNOWN
	case Passed, Accepted:
		level = pb.Finding_FINE
	}
	return &pb.Finding{Level: level, Subject: f.Subject, Message: strings.ToValidUTF8(f.Message(), "?"), Mend: strings.ToValidUTF8(f.Advice(), "?")}
}

// ListNames lists names, and replaces those beyond the limit by their number.
func ListNames(names []string, limit int) string {
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}

// Findings collects the results of checks.
type Findings []Finding

// Add adds a hazard that is known to apply. Its objects may be in any order, and repeated.
func (f *Findings) Add(hazard Finding, objects ...string) {
	hazard.Objects = slices.Compact(slices.Sorted(slices.Values(objects)))
	*f = append(*f, hazard)
}

// Check adds the hazard unless ok. Otherwise it records that the check has passed, and what it has seen.
func (f *Findings) Check(ok bool, seen string, hazard Finding) {
	if ok {
		hazard = Finding{Category: Passed, Subject: hazard.Subject, Consequence: seen}
	}
	f.Add(hazard)
}

// Report adds the hazard for these objects. If there are none, the check has passed.
func (f *Findings) Report(hazard Finding, objects []string) {
	if len(objects) == 0 {
		f.Check(true, "none", hazard)
	} else {
		f.Add(hazard, objects...)
	}
}

// In returns the findings of the given categories, in the order of those.
func (f Findings) In(categories ...Category) (found Findings) {
	for _, category := range categories {
		for _, finding := range f {
			if finding.Category == category {
				found = append(found, finding)
			}
		}
	}
	return found
}

// Proto returns the findings in the form that doctor prints.
func (f Findings) Proto() (list []*pb.Finding) {
	for _, finding := range f {
		list = append(list, finding.Proto())
	}
	return list
}

// Check is one entry in a dialect's list.
type Check struct {
	// Subject names the check if it cannot run.
	Subject string
	// Required means that the check can find a Blocker, so that setup does not continue without it.
	Required bool
	// FindsNamed means that its findings can need an acceptance, so that a first setup does not continue without it.
	FindsNamed bool
	// FindsEscapes means that its findings can have HidesEscapes.
	FindsEscapes bool
	// IsWatched means that an agent repeats the check whenever the catalog has changed.
	IsWatched bool
	// Run only reads.
	Run func(context.Context, *Findings) error
}

// Report is the result of a list of checks.
type Report struct {
	Database, Server, Account string // such as "bank", "PostgreSQL 18.1" and "bank_app"
	Findings                  Findings
	// LacksRequired means that a required check could not run.
	LacksRequired bool
	// LacksNamed means that a check with FindsNamed has failed.
	LacksNamed bool
	// IsSetUp means that the database has Concordat's schema, so that setup does not insist on acceptances.
	IsSetUp bool

	accepted map[acceptance]bool
}

// Run runs the checks in order. One that fails becomes a finding, and the others still run, so put the slow ones last.
func (r *Report) Run(ctx context.Context, checks []Check) {
	for _, check := range checks {
		var found Findings
		err := ctx.Err()
		if err == nil {
			err = check.Run(ctx, &found)
		}
		if err != nil {
			found.Add(notRun(ctx, check.Subject, err))
			r.LacksNamed = r.LacksNamed || check.FindsNamed
		}
		if hasGaps := len(found.In(NotRun, NotReadable)) > 0; hasGaps && check.Required {
			r.LacksRequired = true
		}

		// A check that has missed some objects can find hazards among the others, but cannot pass.
		isComplete := len(found.In(NotRun, NotReadable, NotAnalyzed)) == 0
		for _, finding := range found {
			if finding.Category == NotRun || finding.Category == NotReadable {
				finding.HidesEscapes = check.FindsEscapes
			}
			if isComplete || finding.Category != Passed {
				r.add(finding)
			}
		}
	}
}

// add applies the acceptances, and merges all that the account may not read into one finding, because the fix is the same.
func (r *Report) add(finding Finding) {
	if finding.Category == storedAcceptance {
		if r.accepted == nil {
			r.accepted = map[acceptance]bool{}
		}
		r.accepted[acceptance{finding.Name, finding.Objects[0]}] = true
		return
	}

	i := slices.IndexFunc(r.Findings, func(other Finding) bool { return other.Category == NotReadable })
	if finding.Category != NotReadable || i < 0 {
		r.Findings = append(r.Findings, r.splitOffAccepted(finding)...)
		return
	}

	earlier := &r.Findings[i]
	earlier.Objects = slices.Compact(slices.Sorted(slices.Values(slices.Concat(earlier.Objects, finding.Objects))))
	earlier.HidesEscapes = earlier.HidesEscapes || finding.HidesEscapes
}

func notRun(ctx context.Context, subject string, err error) Finding {
	finding := Finding{
		Category: NotRun, Subject: subject, Consequence: "was not checked: " + err.Error(),
		Fix: "repeat this command when the server is less busy, and no migration is running", Page: Manual(CheckPage + "#what-the-check-cannot-see"),
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		finding.Consequence = "was not checked, because the time ran out"
		finding.Fix = "allow more time, as with --deadline 5m"
	}
	return finding
}

// The findings that both dialects have.
var (
	// Unreadable takes the kinds of objects that the account may not read.
	Unreadable = Finding{
		Category: NotReadable, Subject: "missing privileges",
		Consequence: "this account may not read them, so they were not checked",
		Fix:         "run 'concordat database check' with an account that may",
		Page:        Manual(CheckPage + "#privileges"),
	}
	// DynamicSQL takes the routines that build statements.
	DynamicSQL = Finding{
		Category: NotAnalyzed, Subject: "dynamic SQL",
		Consequence: "statements that are built at run time were checked only as far as the code spells them out",
		Fix:         "review this code if distributed transactions run it",
		Page:        Manual(CheckPage + "#what-the-check-cannot-see"),
	}
	// ExcessGrants takes the roles or accounts that may change the rows of Concordat's tables, other than the agents.
	ExcessGrants = Finding{
		Category: WrongData, Subject: "write access to Concordat's tables",
		Consequence: "they can change or delete Concordat's rows, which prove that branches have committed",
		Fix:         "revoke that access from every role that is not an administrator",
		Page:        Manual("operate/databases.md#privileges"),
	}
)

// UnusableSchema is the finding of 'concordat database check' for an error with which setup and the agents would fail.
func UnusableSchema(subject string, err error) Finding {
	return Finding{Category: Blocker, Subject: subject, Consequence: err.Error(), Fix: "correct that, and repeat this command", Page: Manual("operate/databases.md#privileges")}
}
