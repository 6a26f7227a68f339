package schema

import (
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Grantee is a kind of user that setup grants privileges to. Its value is its name in the manual.
type Grantee string

// The grantees.
const (
	Applications Grantee = "applications"
	Agent        Grantee = "the agent"
)

// AllRows are the privileges to read and change the rows of a table.
const AllRows = "SELECT, INSERT, UPDATE, DELETE"

// Grant is an entry in a dialect's list of privileges.
type Grant struct {
	To         Grantee
	Privileges string
	On         string
}

// String returns the part of a GRANT statement before TO.
func (g Grant) String() string { return g.Privileges + " ON " + g.On }

// DiagnoseGrants adds a finding if any grants are missing. Each element of missing says who lacks one.
func DiagnoseGrants(f *sqlbranch.Findings, missing []string) {
	if len(missing) > 0 {
		f.Check(false, pb.Finding_BROKEN, "grants", "", strings.Join(missing, "; "), "run "+SetupCommand+" again")
	}
}
