package schema

// Some findings can break atomicity without an error, and nothing notices that at run time. Each of them has a name.
// A first setup refuses a database with such a finding until an administrator accepts it by that name, and the database
// stores the objects that the acceptance covers. The agents raise an alert for any other object.

import (
	"fmt"
	"slices"
	"strings"
)

// The names of findings, as in --accept NAME. Databases store them.
const (
	BinlogReaders          = "binlog-readers"
	ComputedSettings       = "computed-settings"
	ForeignWrappers        = "foreign-wrappers"
	HiddenTransactions     = "hidden-transactions"
	NontransactionalTables = "nontransactional-tables"
	OwnTransaction         = "own-transaction"
	SessionLocks           = "session-locks"
	SyncBinlog             = "sync-binlog"
)

// AcceptableNames lists the names that Options.Accept may have.
var AcceptableNames = []string{
	BinlogReaders, ComputedSettings, ForeignWrappers, HiddenTransactions, NontransactionalTables, OwnTransaction, SessionLocks, SyncBinlog,
}

// storedAcceptance is the category in which a check passes the stored acceptances to its Report. No Report shows it.
const storedAcceptance Category = "stored"

// AddAcceptance records that the database has an acceptance for an object. It applies to the later checks of the list.
func (f *Findings) AddAcceptance(name, object string) {
	f.Add(Finding{Category: storedAcceptance, Name: name}, object)
}

// acceptance is an object whose finding has been accepted.
type acceptance struct{ name, object string }

// splitOffAccepted returns a finding for the objects that are not accepted, and one for those that are, if there are any.
func (r *Report) splitOffAccepted(finding Finding) (parts []Finding) {
	if finding.Name == "" {
		return []Finding{finding}
	}

	for _, category := range []Category{finding.Category, Accepted} {
		part := finding
		part.Category = category
		part.Objects = slices.DeleteFunc(slices.Clone(finding.Objects), func(object string) bool {
			return r.accepted[acceptance{finding.Name, object}] != (category == Accepted)
		})
		if len(part.Objects) < len(finding.Objects) { // it is unknown which of the two parts they reach
			part.Tables = nil
		}
		if len(part.Objects) > 0 {
			parts = append(parts, part)
		}
	}
	return parts
}

// Unaccepted returns the findings that need an acceptance, and have none.
func (f Findings) Unaccepted() Findings {
	return slices.DeleteFunc(f.In(WrongData), func(finding Finding) bool { return finding.Name == "" })
}

// UnacceptedFindings is the problem of a first setup that has findings whose names are not in Options.Accept.
type UnacceptedFindings struct{ Findings Findings }

// Names returns the names to add to Options.Accept.
func (e *UnacceptedFindings) Names() (names []string) {
	for _, finding := range e.Findings {
		names = append(names, finding.Name)
	}
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

func (e *UnacceptedFindings) Error() string {
	lines := []string{"these findings can silently break atomicity. Correct each, or accept it if distributed transactions are not affected:"}
	for _, finding := range e.Findings {
		lines = append(lines, fmt.Sprintf("  - %s", finding))
	}
	return strings.Join(lines, "\n")
}

// Review judges the findings that need an acceptance, and returns those that the setup must store as accepted. It
// follows Note, and needs p.From.
func (p *Plan) Review(options Options) (accepted Findings) {
	for _, name := range options.Accept {
		p.Require(slices.Contains(AcceptableNames, name), "--accept: %q is not one of %s", name, strings.Join(AcceptableNames, ", "))
	}

	insists := p.From == 0 && !options.WarnsOfUnaccepted
	p.Require(!insists || !p.lacksNamed, "a first setup must check the database's code and tables, and a check could not run: see the warnings")

	var refused Findings
	for _, finding := range p.Findings.Unaccepted() {
		switch {
		case slices.Contains(options.Accept, finding.Name):
			accepted = append(accepted, finding)
			p.Warn("accepting %s: %s", finding.Subject, finding.Message())
		case insists:
			refused = append(refused, finding)
		default: // the database is in use, and may need this setup to migrate or to reopen
			p.Warn("%s. Until then, the agents raise the alert unsafe_database", finding)
		}
	}

	if len(refused) > 0 {
		p.Problems = append(p.Problems, &UnacceptedFindings{refused})
	}
	return accepted
}

// Summarize returns the subjects and the first objects of findings, for an alert. It is empty if there are none.
func (f Findings) Summarize() string {
	var parts []string
	for _, finding := range f {
		parts = append(parts, finding.Subject+" ("+ListNames(finding.Objects, 3)+")")
	}
	return strings.ToValidUTF8(strings.Join(parts, "; "), "?")
}

// Err returns an error if a check could not run.
func (r *Report) Err() error {
	if failed := r.Findings.In(NotRun); len(failed) > 0 {
		return fmt.Errorf("%s %s", failed[0].Subject, failed[0].Consequence)
	}
	return nil
}
