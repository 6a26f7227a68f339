//go:build soak

package procedures

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
	servers "github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const newPassword = "Rotated-1"

// bookWithoutAgents changes the password of the agents of payments in the database only, and then calls bookWhileLockedOut.
func (d *deployment) bookWithoutAgents(row int64) (id string) {
	alter := "ALTER USER %s IDENTIFIED BY '%s'"
	if d.payments.kind == "postgres" {
		alter = "ALTER ROLE %s PASSWORD '%s'"
	}
	d.payments.Do(d.t, fmt.Sprintf(alter, d.payments.agent, newPassword))
	return d.bookWhileLockedOut(row)
}

func (db *database) endSessions(t *testing.T, user string) {
	sessions, kill := "SELECT id FROM information_schema.processlist WHERE user = '%s'", "KILL %s"
	if db.kind == "postgres" {
		sessions, kill = "SELECT pid FROM pg_stat_activity WHERE usename = '%s'", "SELECT pg_terminate_backend(%s)"
	}
	for _, session := range db.Column(t, fmt.Sprintf(sessions, user)) {
		_, _ = db.Exec(fmt.Sprintf(kill, session)) // it may have ended
	}
}

// bookWhileLockedOut commits a booking while the agents of payments have an invalid password. Its payment stays prepared.
func (d *deployment) bookWhileLockedOut(row int64) (id string) {
	db := d.payments
	eventually.True(d.t, "an alert blames the password", func() bool {
		db.endSessions(d.t, db.agent)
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
	page, err := os.ReadFile(filepath.Join(harness.Root(), "docs/operate/databases.md"))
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

		d.restartApps("POOLS=" + string(harness.JSON(pools)))
		d.wantWorking()
	})
}

// The page's own statements create each new user of the agents, whose predecessor is then dropped, as Vault does.
func TestRotateAgentUser(t *testing.T) {
	page, err := os.ReadFile(filepath.Join(harness.Root(), "docs/operate/databases.md"))
	must(t, err)
	statements := regexp.MustCompile("ALTER ROLE concordat_agent INHERIT[^`]*").FindString(string(page))

	d := deploy(t, harness.Postgres)
	db := d.payments
	d.updatePasswordFile()
	previous := db.agent
	for _, user := range []string{"lease_1", "lease_2"} {
		db.Do(t, strings.NewReplacer("concordat_agent", db.agent, "v-bank-7f3a", user, "…", newPassword).Replace(statements))
		db.agentDSN = strings.Replace(db.agentDSN, previous, user, 1)
		d.listDatabases(d.seats, db)
		eventually.True(t, previous+" has no sessions", func() bool {
			return len(db.Column(t, "SELECT pid FROM pg_stat_activity WHERE usename = '"+previous+"'")) == 0
		})
		d.wantWorking()
		previous = user
	}

	db.Do(t, "DROP ROLE lease_1")
	d.wantWorking()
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
	_, err := d.post(app, harness.Begin("a", booking(app, 1)...))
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
	d := deploy(t, harness.Postgres)
	id := d.bookWithoutAgents(1)
	d.payments.Do(t, "ROLLBACK PREPARED '"+d.payments.Prepared(t)[0]+"'")
	d.updatePasswordFile()
	d.system().WantDiagnosis(t, "needs_operator")
	d.await("concordat tx list --needs-operator", id+" .*HEURISTIC_MAYBE_MIXED") // as the libraries call it

	d.payments.Do(t, "INSERT INTO accounts VALUES (1, 1)")
	d.run("concordat tx resolve %s --acknowledge", id)
	d.wantWorking()
}

// An administrator commits a branch of a transaction that then aborts, and the operator follows the runbook.
func TestRepairSplit(t *testing.T) {
	d := deploy(t, harness.Postgres)
	administrator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for _, branch := range d.payments.Prepared(t) {
			d.payments.Do(t, "COMMIT PREPARED '"+branch+"'")
		}
		fmt.Fprint(w, `{"steps": []}`)
	}))
	defer administrator.Close()

	app := d.apps["go"]
	sameSeatAgain := harness.Insert("a", 1, 1)
	_, err := d.post(app, harness.Transaction(append(booking(app, 1), harness.Op("ask").With("url", administrator.URL), sameSeatAgain)...).With("max_retries", 0))
	if err == nil || !d.payments.has(t, 1) {
		t.Fatalf("want a failed booking with a payment, got %v", err)
	}
	d.system().WantDiagnosis(t, "split")
	id := d.await("concordat alerts list", `shop-\w+`)
	d.await("concordat tx explain "+id, "payments has COMMITTED")

	d.payments.Do(t, "DELETE FROM accounts WHERE id = 1")
	d.run("concordat tx resolve %s --acknowledge --reason refunded", id)
	d.wantWorking()
}

// The databases are recovered to a restore point on spare machines, while production keeps running.
func TestRehearsePointInTimeRecovery(t *testing.T) {
	production := deploy(t, harness.Postgres)
	primary := production.seats.Server.Process.(*dbserver.Postgres)
	recovered, err := servers.StartPostgresWith(t.Context(), primary.Bin, primary.Password(), func(p *servers.Postgres) error {
		must(t, p.Run(t.Context(), "pg_basebackup", "--pgdata", p.Dir(), "--checkpoint=fast", "--no-sync", "--dbname", primary.AdminDSN("postgres")))
		_, err := production.book(production.apps["go"], 1)
		must(t, err)
		position := production.await("concordat restore-point create point.json --limit 5s", `\b[0-9A-F]+/[0-9A-F]{6,}`)
		_, err = production.book(production.apps["go"], 2)
		must(t, err)

		settings := fmt.Sprintf("restore_command = 'cp %s/pg_wal/%%f %%p'\nrecovery_target_lsn = '%s'\nrecovery_target_action = promote\n", primary.Dir(), position)
		must(t, os.WriteFile(filepath.Join(p.Dir(), "postgresql.auto.conf"), []byte(settings), 0o600))
		return p.Run(t.Context(), "touch", filepath.Join(p.Dir(), "recovery.signal"))
	})
	must(t, err)
	t.Cleanup(func() { must(t, recovered.Close()) })

	d := newDeployment(t)
	server := &harness.Server{Engine: harness.Postgres, Process: &dbserver.Postgres{Postgres: recovered}}
	d.seats = d.openDatabase(server, production.seats.Name, "seats")
	d.payments = d.openDatabase(server, production.payments.Name, "payments")
	d.listDatabases(d.seats, d.payments)
	d.run("cp -a %s/{ca,point.json,*.password} .; sed -i 's/%s/%s/g' ca/*.yaml", production.dir, production.network, d.network)
	for id, host := range d.hosts {
		d.run("concordat cert issue node %s --hosts %s", id, host)
	}

	eventually.True(t, "the server is promoted", func() bool { return len(d.seats.Column(t, "SELECT 1 WHERE NOT pg_is_in_recovery()")) > 0 })
	d.run("CONCORDAT_CREDENTIALS= concordat restore-point restore point.json --config ca/node-n1.yaml --databases-file databases.yaml --data-dir n1")
	d.start("n1", "n2", "n3")
	d.startApps("go")
	d.wantWorking()
	for _, db := range []*database{d.seats, d.payments} {
		if !db.has(t, 1) || db.has(t, 2) {
			t.Errorf("%s is not at the restore point", db.participant)
		}
	}
	production.wantWorking()
}

func TestRestoreDumpOnNewServers(t *testing.T) {
	original := deploy(t, harness.Postgres)
	_, err := original.book(original.apps["go"], 1)
	must(t, err)
	original.run(`echo '{seats: {postgres: %q}, payments: {postgres: %q}}' >readers.yaml; chmod 600 readers.yaml`, original.seats.adminDSN, original.payments.adminDSN)
	eventually.NoError(t, func() error { // on a busy machine, the pause may expire
		_, err := original.try("concordat dump monday --databases-file readers.yaml")
		return err
	})

	t.Run("copy", func(t *testing.T) {
		d := plan(t, harness.Postgres)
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

func TestRestoreStore(t *testing.T) { deploy(t, harness.Postgres).restoreParticipant("kv") }

func TestRestoreHTTPAgent(t *testing.T) {
	d := deploy(t, harness.Postgres)
	acceptsAll := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer acceptsAll.Close()
	d.run("umask 077; head -c 32 /dev/urandom | base64 >miles.secret")
	d.restoreParticipant("http --secret-file miles.secret --url " + acceptsAll.URL)
}

// restoreParticipant adds a participant with a data directory to the bookings, and restores it from a copy.
func (d *deployment) restoreParticipant(kind string) {
	t := d.t
	d.run("concordat cert issue participant miles; concordat access grant client/shop --participant seats,payments,miles")
	agent := fmt.Sprintf("agent %s --name miles --credentials ca/participant-miles.pem --nodes %s --listen %s6:7301", kind, d.addresses("%s:7001"), d.network)
	withMiles := d.system()
	withMiles.Applications["go"] = func(row int64) error {
		app := d.apps["go"]
		_, err := d.post(app, harness.Transaction(append(booking(app, row), harness.Payload("miles", `{"ops":[{"op":"add","key":"ann","delta":1}]}`))...))
		return err
	}

	d.spawn("miles", agent+" --data-dir miles")
	withMiles.WantWorking(t)
	d.stop("miles")
	d.run("cp -a miles copy")

	d.spawn("miles", agent+" --data-dir copy --new-incarnation")
	withMiles.WantDiagnosis(t, "miles, incarnation")
	d.run("concordat participants accept miles --accept-loss")
	withMiles.WantWorking(t)
}
