package myschema

// What a database stores about its findings: the acceptances, and the results of setup's last scan of the stored code,
// of which the agent can repeat only a part.

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant/schema"
)

// handlersRow is always in concordat_allowed. It tells the procedures and agents of the previous release that an error
// handler could hide a lock timeout.
const handlersRow = "handlers"

// debugRow is in concordat_allowed after a setup with AllowsDebugTimeouts.
const debugRow = "debug"

// codeFindings are the findings of checkCode that have a name.
var codeFindings = []*schema.Finding{&swallowedErrors, &releasedUserLocks, &nontransactionalElsewhere}

// readStoredFindings passes the stored acceptances to the later checks. For an agent, it also adds the findings about code
// that the last setup has stored.
func (c checker) readStoredFindings(ctx context.Context, f *schema.Findings) error {
	var name, object string
	var isAccepted bool
	unaccepted := map[string][]string{}
	err := each(ctx, c.db, "SELECT name, object, is_accepted FROM "+c.Table("concordat_finding"), []any{&name, &object, &isAccepted}, func() {
		if isAccepted {
			f.AddAcceptance(name, object)
		} else {
			unaccepted[name] = append(unaccepted[name], object)
		}
	})

	for _, finding := range codeFindings {
		if isAgent := c.setup == nil; isAgent && len(unaccepted[finding.Name]) > 0 {
			f.Add(*finding, unaccepted[finding.Name]...)
		}
	}

	// The server gives the same errors for a database that is not set up as for one that the account may not read.
	if n := errorNumber(err); n == errNoSuchDatabase || n == errNoSuchTable || isDenied(err) {
		return nil
	}
	return err
}

// planFindings stores the results of the checks. It follows planSchema.
func (p *planner) planFindings(ctx context.Context) error {
	p.planRow(handlersRow, true)
	p.planRow(debugRow, p.options.AllowsDebugTimeouts)

	table := p.server.Table("concordat_finding")
	store := func(finding schema.Finding, isAccepted bool) {
		for _, object := range finding.Objects {
			p.Add("INSERT INTO %s VALUES ('%s', X'%x', %t) ON DUPLICATE KEY UPDATE is_accepted = is_accepted OR %[4]t", table, finding.Name, object, isAccepted)
		}
	}
	for _, finding := range p.Review(p.options) {
		store(finding, true)
	}

	hasSubject := func(subject string) func(schema.Finding) bool {
		return func(f schema.Finding) bool { return f.Subject == subject }
	}
	if slices.ContainsFunc(p.Findings.In(schema.NotRun), hasSubject(codeSubject)) { // the results of an earlier scan stay
		return nil
	}

	p.Add("DELETE FROM %s WHERE NOT is_accepted", table)
	for _, finding := range p.Findings.Unaccepted() {
		if slices.ContainsFunc(codeFindings, func(f *schema.Finding) bool { return f.Subject == finding.Subject }) {
			store(finding, false)
		}
	}
	return p.planCodeRows(ctx)
}

// planRow adds a row to concordat_allowed, or removes it. It writes only if it must, because a branch may have locked the row.
func (p *planner) planRow(name string, isWanted bool) {
	switch table, isStored := p.server.Table("concordat_allowed"), slices.Contains(p.allowed, name); {
	case isWanted && !isStored:
		p.Add("INSERT IGNORE INTO %s (name) VALUES (X'%x')", table, name)
	case !isWanted && isStored:
		p.Add("DELETE FROM %s WHERE name = X'%x'", table, name)
	}
}
