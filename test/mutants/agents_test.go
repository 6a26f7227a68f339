package mutants

import (
	"fmt"

	"github.com/concordat-tx/concordat/test/support/overlay"
)

// The simulation has a fake database, so the bugs of the SQL agents and routines need tests on real servers.
const (
	mysqlAgent    = "./participant/mysql"
	postgresAgent = "./participant/postgres"
)

// agentBugs lists those bugs, each with the test that must find it. The rules I1 to I3 are in participant/mysql/DESIGN.md.
var agentBugs = []struct {
	bug
	pkg, test string
}{
	{bug{"postgres-reads-markers-first", "P17", "the agent reads the markers, which maintenance may have locked, before it settles", []overlay.Edit{
		overlay.Before("participant/postgres/application.go", `prepared, err := s.findPrepared(ctx, calls)`,
			`if mutants.On("postgres-reads-markers-first") { if _, err := s.Markers(ctx, "", 1); err != nil { return nil, err } }`),
	}}, postgresAgent, "TestMaintenanceDoesNotBlockSettling"},
	{bug{"mysql-needs-markers", "P17", "the agent settles nothing while the markers are locked", []overlay.Edit{
		overlay.Before("participant/mysql/application.go", `clear(committed)`, `if mutants.On("mysql-needs-markers") { return nil, err }`),
	}}, mysqlAgent, "TestMaintenanceDoesNotBlockApplicationBranches"},
	{bug{"mysql-needs-entries", "P17", "the agent settles nothing while the journal is locked", []overlay.Edit{
		overlay.Before("participant/mysql/commit.go", `return st, cmp.Or(m.settleWithoutEntry(ctx, ref, d, start), err)`, `if mutants.On("mysql-needs-entries") { return st, err }`),
	}}, mysqlAgent, "TestMaintenanceDoesNotBlockSubmittedBranches"},

	{bug{"postgres-ignores-marker", "A8", "a branch that is gone counts as settled according to its decision", []overlay.Edit{
		overlay.Before("participant/postgres/application.go", `*c.result = sqlbranch.Judge(c.Commit, marked[c.Name])`,
			`if mutants.On("postgres-ignores-marker") { marked[c.Name] = c.Commit }`),
	}}, postgresAgent, "TestSettleApplications"},
	{bug{"mysql-ignores-marker", "I1", "the server's acknowledgement of XA COMMIT counts as proof", []overlay.Edit{
		overlay.Replace("participant/mysql/application.go", `sqlbranch.Judge(d.Commit, committed[d.Name])`,
			`sqlbranch.Judge(d.Commit, committed[d.Name] || d.Commit && mutants.On("mysql-ignores-marker"))`),
	}}, mysqlAgent, "TestApplicationBranchesSettledAgainstTheirDecision"},
	{bug{"uncommitted-marker-ignored", "I3", "a branch whose marker is written but not committed counts as ended", []overlay.Edit{
		overlay.Replace("participant/mysql/application.go", `|| !written[d.Name] {`, `|| !written[d.Name] || mutants.On("uncommitted-marker-ignored") {`),
	}}, mysqlAgent, "TestApplicationBranchThatIsNotDetached"},
	{inRoutines("no-marker", "A8", "a branch writes no marker", "INCLUDE insert_marker;", ""), mysqlAgent, "TestApplicationBranchesAreSettled"},

	{bug{"agent-does-not-detach", "I2", "the end of its session detaches a submitted branch", []overlay.Edit{
		overlay.Replace("participant/mysql/session.go", `if s.m.server.MariaDB {`, `if s.m.server.MariaDB && !mutants.On("agent-does-not-detach") {`),
	}}, mysqlAgent, "TestPrepareDetachesTheBranch"},
	{inRoutines("application-does-not-detach", "I2", "an application's branch stays on its session", "INCLUDE detach_on_prepare;", ""),
		mysqlAgent, "TestSessionSurvivesItsBranches"},
	{inRoutines("connection-id-lost", "I2", "the connection id stays 0 after a detach", "IF CONNECTION_ID() = 0", "IF FALSE"),
		mysqlAgent, "TestSessionSurvivesItsBranches"},
	{inRoutines("any-connection-id", "I2", "a session gets the id of any lock's holder", "IF GET_LOCK(lock_name, 0)", "IF IS_USED_LOCK(lock_name)"),
		mysqlAgent, "TestSessionCannotAssumeAnotherID"},
	{inRoutines("detaches-with-temporary-table", "I2", "a branch is detached although it has a temporary table", "IF is_suspect", "IF FALSE"),
		mysqlAgent, "TestTemporaryTablesCannotOutliveABranch"},
	{inRoutines("detaches-on-unsafe-server", "I2", "applications ignore the server's old_mode", "INCLUDE check_server;", ""), mysqlAgent, "TestUnsupportedMode"},
}

// inRoutines returns a bug that replaces text in the SQL routines when they are loaded.
func inRoutines(name, rule, description, old, text string) bug {
	return bug{name, rule, description, []overlay.Edit{
		overlay.Before("participant/schema/schema.go", `return string(text)`,
			fmt.Sprintf(`if mutants.On(%q) { text = []byte(strings.ReplaceAll(string(text), %q, %q)) }`, name, old, text)),
	}}
}

// agentSuites has the finders of agentBugs, by the name of the test.
var agentSuites = map[string]suite{}

func init() {
	for _, b := range agentBugs {
		agentSuites[b.test] = suite{b.pkg, b.test + "$", nil, asserted}
		finders[b.name] = agentSuites[b.test]
		bugs = append(bugs, b.bug)
	}
}
