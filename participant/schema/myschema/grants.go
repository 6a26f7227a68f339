package myschema

import (
	"context"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

// Grants lists the privileges on the objects in Concordat's database. Setup grants and restores them, and a test compares
// them with the manual. Doctor checks those of the agent, which may not read the privileges of other users.
var Grants = []schema.Grant{
	{To: schema.Applications, Privileges: "EXECUTE", On: "*"},
	{To: schema.Applications, Privileges: "SELECT", On: "concordat_owner"},
	{To: schema.Applications, Privileges: "SELECT", On: "concordat_allowed"},
	{To: schema.Applications, Privileges: "SELECT, INSERT", On: "concordat_marker"},

	{To: schema.Agent, Privileges: "SELECT, EXECUTE", On: "*"}, // without EXECUTE, the server would hide the procedures
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat_participant"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat_owner"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat_entry"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat_overlay"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat_marker"},
}

// grantsTo returns the entries of Grants for one grantee, with qualified names.
func (s Server) grantsTo(grantee schema.Grantee) (grants []schema.Grant) {
	for _, grant := range Grants {
		if grant.To == grantee {
			grant.On = s.Table(grant.On)
			grants = append(grants, grant)
		}
	}
	return grants
}

// diagnoseGrants adds a finding if the agent's role lacks one of its grants.
func (s Server) diagnoseGrants(ctx context.Context, db Querier, f *sqlbranch.Findings) error {
	lines, err := column(ctx, db, "SHOW GRANTS")
	if err != nil {
		return err
	}

	var missing []string
	for _, grant := range s.grantsTo(schema.Agent) {
		if !isShown(grant, lines) {
			missing = append(missing, s.Role()+" lacks "+grant.String())
		}
	}
	schema.DiagnoseGrants(f, missing)
	return nil
}

// isShown reports whether the result of SHOW GRANTS includes a grant. The server's settings decide how it writes a name.
func isShown(grant schema.Grant, lines []string) bool {
	normalize := func(text string) string { return strings.ToUpper(strings.NewReplacer("`", "", `"`, "").Replace(text)) }

	var held privilegeList
	for _, line := range lines {
		if privileges, _, isOnObject := strings.Cut(normalize(line), " ON "+normalize(grant.On)+" TO "); isOnObject {
			held = append(held, strings.Split(strings.TrimPrefix(privileges, "GRANT "), ", ")...)
		}
	}
	return !slices.ContainsFunc(strings.Split(grant.Privileges, ", "), func(privilege string) bool { return !held.any(privilege) })
}
