// Package failover tests what happens when a database fails over, with real servers and only through the interfaces of
// applications and operators. It has no API. It is a module of its own, because it uses the Go library.
//
// Each test moves money between two databases, with interactive and with submitted transactions. The database "bank"
// is replicated, and the test breaks it; "books" is never disturbed. An audit then compares both with plain SQL.
// If they agree, commits must have continued without a command. If not, the cluster must have named exactly the
// transfers that bank lacks. docs/design/failover.md has the rules.
//
// A test's name is TestFailover/SETUP/CASE/AGENTS, and -form says which of them exist:
//
//	go test                                                 # the gate: each main case once
//	go test -v -form short                                  # the main cases in four setups, and the others once
//	go test -v -form full -run TestFailover/patroni/lag     # all combinations
//
// With -v, each test reports how long after plain SQL the commits resumed.
//
// TestOneMoment uses the same transfers to test reports, dumps and restore points (docs/design/pause.md). Beyond the
// gate it needs the programs of '.ci/deps backups'.
//
// TestMaintenance runs the procedures of docs/operate/maintenance.md under these transfers, and TestDisaster those of
// new-cluster.md and restore-database.md. TestVendorTools runs routine maintenance. All three have the build tag soak.
package failover
