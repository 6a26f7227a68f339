//go:build soak

package procedures

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const newPassword = "Rotated-1"

// bookWithoutAgents changes the password of the agents of payments in the database only, and then commits a booking. Its
// payment stays prepared.
func (d *deployment) bookWithoutAgents(row int64) (id string) {
	db := d.payments
	alter, sessions, kill := "ALTER USER %s IDENTIFIED BY '%s'", "SELECT id FROM information_schema.processlist WHERE user = '%s'", "KILL %s"
	if db.kind == "postgres" {
		alter, sessions, kill = "ALTER ROLE %s PASSWORD '%s'", "SELECT pid FROM pg_stat_activity WHERE usename = '%s'", "SELECT pg_terminate_backend(%s)"
	}
	db.Do(d.t, fmt.Sprintf(alter, db.agent, newPassword))
	eventually.True(d.t, "an alert blames the password", func() bool {
		for _, session := range db.Column(d.t, fmt.Sprintf(sessions, db.agent)) {
			_, _ = db.Exec(fmt.Sprintf(kill, session)) // it may have ended
		}
		alerts, _ := d.try("concordat alerts list")
		return regexp.MustCompile(`critical +database_down +cluster +payments .*password`).MatchString(alerts)
	})

	id, err := d.book(d.apps["go"], row)
	must(d.t, err)
	if !d.seats.has(d.t, row) || db.has(d.t, row) {
		d.t.Fatal("the booking must be visible only in seats")
	}
	return id
}

func (d *deployment) updatePasswordFile() { d.run("echo %s >payments.password", newPassword) }

// rotatePassword updates the password file too late.
func (d *deployment) rotatePassword() {
	id := d.bookWithoutAgents(1)
	d.system().WantDiagnosis(d.t, "database_down")
	if out := d.await("concordat tx explain "+id, "(?s).*No agent of payments can use its database"); strings.Contains(out, "cannot be reached") {
		d.t.Errorf("tx explain blames the network:\n%s", out)
	}

	d.updatePasswordFile()
	eventually.True(d.t, "the payment commits", func() bool { return d.payments.has(d.t, 1) })
	d.wantWorking()
}

func TestRotateAgentPassword(t *testing.T) { onEachEngine(t, (*deployment).rotatePassword) }

func TestMoveToSeparateAgent(t *testing.T) {
	onEachEngine(t, func(d *deployment) {
		address := d.network + "6:7301"
		d.run("concordat cert issue participant payments")
		d.spawn("payments", fmt.Sprintf("agent %s --name payments --credentials ca/participant-payments.pem --nodes %s --listen %s --password-file payments.password",
			d.payments.kind, d.addresses("%s:7001"), address), "CONCORDAT_DSN="+d.payments.agentDSN)
		d.await("concordat participants list", address)
		d.listDatabases(d.seats)
		d.wantWorking()
		d.rotatePassword()
	})
}

// The page's own statements authorize the new user.
func TestRotateApplicationUser(t *testing.T) {
	page, err := os.ReadFile(filepath.Join(sdk.Root(), "docs/operate/databases.md"))
	must(t, err)

	onEachEngine(t, func(d *deployment) {
		db := d.payments
		pools := d.pools()
		pools.B.User = "bank_app_clone"

		statements := `(?m)^(CREATE ROLE|ALTER ROLE|GRANT) bank_app_clone [^;]*`
		if db.kind == "mysql" {
			db.Do(d.t, "CREATE USER bank_app_clone IDENTIFIED BY '"+pools.B.Password+"'")
			db.Do(d.t, "GRANT ALL ON "+db.Name+".* TO bank_app_clone")
			statements = `(?m)^GRANT .* TO bank_app_clone`
		}
		names := strings.NewReplacer("bank_app_clone", pools.B.User, "bank_app", db.Name, "concordat_bank", "concordat_"+db.Name, "concordat_agent", db.agent, "…", pools.B.Password)
		for _, statement := range regexp.MustCompile(statements).FindAllString(string(page), -1) {
			db.Do(d.t, names.Replace(statement))
		}

		d.restartApps("POOLS=" + string(sdk.JSON(pools)))
		d.wantWorking()
	})
}

// removeDatabase follows "Remove a database".
func (d *deployment) removeDatabase(db *database, remaining ...*database) {
	d.run("CONCORDAT_ADMIN_DSN=%q concordat database remove", db.adminDSN)
	d.listDatabases(remaining...)
	d.run("concordat participants remove %s", db.participant)
	eventually.NoError(d.t, func() error {
		_, err := d.system().Doctor()
		return err
	})
}

// wantLocalCommits checks that the application and its service still work without a transaction.
func (d *deployment) wantLocalCommits() {
	app := d.apps["go"]
	_, err := d.post(app, sdk.Begin("a", booking(app, 1)...))
	if err != nil || !d.seats.has(d.t, 1) || !d.payments.has(d.t, 1) {
		d.t.Fatalf("local work does not commit: %v", err)
	}
}

func TestRemoveAndAddDatabase(t *testing.T) {
	onEachEngine(t, func(d *deployment) {
		d.removeDatabase(d.payments, d.seats)
		d.wantLocalCommits()

		d.setUp(d.payments)
		d.listDatabases(d.seats, d.payments)
		d.await("concordat doctor", "n1, database payments: the agent cannot register")
		d.run("concordat participants add payments --endpoint n1@%s:7001", d.hosts["n1"])
		d.wantWorking()
	})
}

// Moving to another cluster begins like leaving Concordat.
func TestLeaveAndMoveToAnotherCluster(t *testing.T) {
	onEachEngine(t, func(d *deployment) {
		d.removeDatabase(d.payments, d.seats)
		d.removeDatabase(d.seats)
		d.destroy("n1", "n2", "n3")
		d.restartApps()
		d.wantLocalCommits()

		d.createCA("")
		d.createCluster()
		d.setUp(d.seats)
		d.setUp(d.payments)
		d.listDatabases(d.seats, d.payments)
		d.restartApps()
		d.wantWorking()
	})
}

// An administrator rolls back a branch of a committed transaction, and the operator follows the runbook.
func TestRepairHeuristicOutcome(t *testing.T) {
	d := deploy(t, sdk.Postgres)
	id := d.bookWithoutAgents(1)
	d.payments.Do(t, "ROLLBACK PREPARED '"+d.payments.Prepared(t)[0]+"'")
	d.updatePasswordFile()
	d.system().WantDiagnosis(t, "needs_operator")
	d.await("concordat tx list --needs-operator", id+" .*HEURISTIC_MAYBE_MIXED") // as the libraries call it

	d.payments.Do(t, "INSERT INTO accounts VALUES (1, 1)")
	d.run("concordat tx resolve %s --acknowledge", id)
	d.wantWorking()
}

func TestRestoreDumpOnNewServers(t *testing.T) {
	original := deploy(t, sdk.Postgres)
	_, err := original.book(original.apps["go"], 1)
	must(t, err)
	original.run(`echo '{seats: {postgres: %q}, payments: {postgres: %q}}' >readers.yaml; chmod 600 readers.yaml`, original.seats.adminDSN, original.payments.adminDSN)
	eventually.NoError(t, func() error { // on a busy machine, the pause may expire
		_, err := original.try("concordat dump monday --databases-file readers.yaml")
		return err
	})

	t.Run("copy", func(t *testing.T) {
		d := plan(t, sdk.Postgres)
		for _, db := range []*database{d.seats, d.payments} {
			db.Do(t, "DROP TABLE accounts")
			d.run("pg_restore --no-owner --no-acl --no-subscriptions --role %s --dbname %q %s/monday/%s.dump", db.Name, db.adminDSN, original.dir, db.participant)
			d.setUp(db)
			if !db.has(t, 1) {
				t.Errorf("%s lacks the booking", db.participant)
			}
		}
		d.launch("go")
	})
}

func TestRestoreStore(t *testing.T) {
	d := deploy(t, sdk.Postgres)
	d.run("concordat cert issue participant miles; concordat access grant client/shop --participant seats,payments,miles")
	agent := fmt.Sprintf("agent kv --name miles --credentials ca/participant-miles.pem --nodes %s --listen %s6:7301", d.addresses("%s:7001"), d.network)
	withMiles := d.system()
	withMiles.Applications["go"] = func(row int64) error {
		app := d.apps["go"]
		_, err := d.post(app, sdk.Transaction(append(booking(app, row), sdk.Payload("miles", `{"ops":[{"op":"add","key":"ann","delta":1}]}`))...))
		return err
	}

	d.spawn("miles", agent+" --data-dir miles")
	withMiles.WantWorking(t)
	d.stop("miles")
	d.run("cp -a miles copy")

	d.spawn("miles", agent+" --data-dir copy --new-incarnation")
	withMiles.WantDiagnosis(t, "miles, incarnation")
	d.run("concordat participants add miles --accept-incarnation")
	withMiles.WantWorking(t)
}
