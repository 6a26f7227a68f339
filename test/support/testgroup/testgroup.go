// Package testgroup lets a test say where it runs. It is not public: its API may change in any release.
//
// By default, a test runs wherever its package does. To change that, call one of these functions at the top of the test:
//
//	func TestFlood(t *testing.T) {
//		testgroup.Slow(t)
//
// The Makefile and the scripts in .ci find these calls in the source, with .ci/testgroup, and pass the tests' names to
// -run or -skip. A call never skips the test, so plain 'go test' runs it as usual.
package testgroup

import "testing"

func join(t *testing.T, group string) { t.Attr("group", group) }

// The groups of the gate.

// Slow leaves a test to 'make soak PARTS=slow', because it takes minutes or would starve the tests beside it.
func Slow(t *testing.T) { join(t, "Slow") }

// Gate adds a test of test/console or test/upgrade to the gate. Only the soak runs the others.
func Gate(t *testing.T) { join(t, "Gate") }

// Lint makes 'make lint' run a test of test/arch, with the flag -linters.
func Lint(t *testing.T) { join(t, "Lint") }

// Race adds a scenario of test/inprocess to 'make race'. Whole clusters are slow under the detector, so a few scenarios
// stand for the parts of the leader.
func Race(t *testing.T) { join(t, "Race") }

// NoRace keeps a test out of 'make race', because it triggers a known race in a dependency.
func NoRace(t *testing.T) { join(t, "NoRace") }

// NewestMariaDB makes 'make test-databases' repeat a test of participant/mysql or participant/schema on the newest
// MariaDB, because its subject differs between the series.
func NewestMariaDB(t *testing.T) { join(t, "NewestMariaDB") }

// NotAboutMySQL keeps a test of test/databases out of 'make test-mysql', because its subject is the cluster or
// PostgreSQL. The gate runs it with MariaDB, and only the soak repeats it with MySQL.
func NotAboutMySQL(t *testing.T) { join(t, "NotAboutMySQL") }

// MySQL makes 'make test-mysql' repeat a test of test/e2e with MySQL.
func MySQL(t *testing.T) { join(t, "MySQL") }

// Swarm makes 'make sim' repeat a simulation for longer, with a random profile and random kinds of fault.
func Swarm(t *testing.T) { join(t, "Swarm") }

// The parts of 'make soak' that share a package with other tests.

// Backups puts a test of test/failover in 'make soak PARTS=backups'.
func Backups(t *testing.T) { join(t, "Backups") }

// Maintenance puts a test of test/failover in 'make soak PARTS=maintenance'.
func Maintenance(t *testing.T) { join(t, "Maintenance") }

// Migrations puts a test of test/failover in 'make soak PARTS=migrations'.
func Migrations(t *testing.T) { join(t, "Migrations") }

// VendorTools puts a test of test/failover in 'make soak PARTS=vendor-tools'.
func VendorTools(t *testing.T) { join(t, "VendorTools") }

// RabbitMQ puts a test of test/messages in 'make soak PARTS=rabbitmq'.
func RabbitMQ(t *testing.T) { join(t, "RabbitMQ") }

// Site puts a test of test/console in 'make soak PARTS=site'.
func Site(t *testing.T) { join(t, "Site") }

// Install puts a test of test/sdk in 'make soak PARTS=install'.
func Install(t *testing.T) { join(t, "Install") }

// Release puts a test of test/deploy or test/sdk in 'make soak PARTS=release'.
func Release(t *testing.T) { join(t, "Release") }

// The parts of 'make bench' that run several tests with a target for speed or memory.

// Contention adds a test of test/http, test/e2e or test/databases to 'make bench PARTS=contention'.
func Contention(t *testing.T) { join(t, "Contention") }

// Settlement adds a test of test/databases to 'make bench PARTS=settlement'.
func Settlement(t *testing.T) { join(t, "Settlement") }

// Sparse adds a test of test/databases to 'make bench PARTS=sparse'.
func Sparse(t *testing.T) { join(t, "Sparse") }

// ManyDatabases adds a test of test/e2e to 'make bench PARTS=many-databases'.
func ManyDatabases(t *testing.T) { join(t, "ManyDatabases") }
