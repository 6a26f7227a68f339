//go:build soak

package procedures

// These tests imitate a managed service, and follow docs/operate/managed-databases.md.

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	servers "github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const managedPage = "docs/operate/managed-databases.md"

// service is a managed server. Its administrator, customer, is not a superuser, and its users must connect with TLS.
// Only the vendor, which the test plays, has the superuser.
type service struct {
	*harness.Server
	t       *testing.T
	process *servers.Server
	vendor  *harness.Database
	caFile  string // the CAs that the customer's programs trust
}

func onEachService(t *testing.T, test func(t *testing.T, s *service)) {
	t.Parallel()
	for _, engine := range []harness.Engine{harness.Postgres, harness.MySQL} {
		t.Run(string(engine), func(t *testing.T) {
			t.Parallel()
			test(t, startService(t, engine))
		})
	}
}

func startService(t *testing.T, engine harness.Engine) *service {
	s := &service{Server: harness.StartServer(t, engine), t: t, caFile: filepath.Join(t.TempDir(), "server-ca.pem")}
	switch server := s.Process.(type) {
	case *dbserver.Postgres:
		s.process = &server.Server
		s.vendor = s.asVendor("postgres")
		s.restrictPostgres()
	case *dbserver.MariaDB:
		s.process = &server.Server
		s.vendor = s.asVendor("mysql")
		s.restrictMySQL()
	}

	s.trust(s.createCA())
	s.switchCA()
	s.requireTLS()
	return s
}

func (s *service) restrictPostgres() {
	do(s.t, s.vendor,
		"CREATE ROLE customer LOGIN CREATEROLE CREATEDB IN ROLE pg_signal_backend PASSWORD '"+s.process.Password()+"'",
		"ALTER SYSTEM SET ssl_cert_file = 'server-cert.pem'", "ALTER SYSTEM SET ssl_key_file = 'server-key.pem'", "ALTER SYSTEM SET ssl = on")

	// The method password sends a token in clear text, as IAM authentication does.
	s.shell(`printf '%s\n' 'host all admin 127.0.0.1/32 md5' 'hostssl all all 127.0.0.1/32 password' >pg_hba.conf`)
}

// restrictMySQL creates the master user of Amazon RDS, who has its privileges through a role. As on Azure, it cannot write
// to the database mysql.
func (s *service) restrictMySQL() {
	do(s.t, s.vendor,
		"SET PERSIST partial_revokes = ON",
		"CREATE ROLE administrators",
		`GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, DROP, RELOAD, PROCESS, REFERENCES, INDEX, ALTER, SHOW DATABASES, CREATE TEMPORARY TABLES,
			LOCK TABLES, EXECUTE, REPLICATION SLAVE, REPLICATION CLIENT, CREATE VIEW, SHOW VIEW, CREATE ROUTINE, ALTER ROUTINE, CREATE USER, EVENT,
			TRIGGER, CREATE ROLE, DROP ROLE, APPLICATION_PASSWORD_ADMIN, ROLE_ADMIN, XA_RECOVER_ADMIN ON *.* TO administrators WITH GRANT OPTION`,
		"REVOKE INSERT, UPDATE, DELETE, CREATE, DROP, ALTER ON mysql.* FROM administrators",
		"CREATE USER customer IDENTIFIED BY '"+s.process.Password()+"' DEFAULT ROLE administrators")
}

// requireTLS must be repeated after a restart of MySQL, because the test support waits for the server without TLS.
func (s *service) requireTLS() {
	if s.Engine == harness.MySQL {
		s.vendor.Do(s.t, "SET GLOBAL require_secure_transport = ON")
	}

	withoutTLS := s.open(s.address("customer:"+s.process.Password(), s.either("postgres", "mysql")) + s.either("?sslmode=disable", ""))
	eventually.True(s.t, "the server requires TLS", func() bool {
		return strings.Contains(fmt.Sprint(withoutTLS.Ping()), s.either("no encryption", "insecure transport"))
	})
}

func (s *service) either(postgres, mysql string) string {
	if s.Engine == harness.Postgres {
		return postgres
	}
	return mysql
}

func (s *service) address(login, database string) string {
	return fmt.Sprintf(s.either("postgres://%s@%s/%s", "%s@tcp(%s)/%s"), login, s.process.Address(), database)
}

// dsn returns a connection string that verifies the server's certificate.
func (s *service) dsn(login, database string) string {
	return s.address(login, database) + s.either("?sslmode=verify-full&sslrootcert=", "?ssl-ca=") + s.caFile
}

func (s *service) adminDSN(database string) string {
	return s.dsn("customer:"+s.process.Password(), database)
}

func (s *service) open(dsn string) *sql.DB {
	db, err := sql.Open(s.either("pgx", "mysql"), dsn)
	must(s.t, err)
	db.SetMaxIdleConns(0) // the server may restart
	s.t.Cleanup(func() { _ = db.Close() })
	return db
}

// client returns the SQL client of a user who has the server's usual password.
func (s *service) client(user, database string) *harness.Database {
	dsn := s.address(user+":"+s.process.Password(), database) + s.either("?sslmode=prefer", "?tls=skip-verify")
	return &harness.Database{Server: s.Server, Name: database, DB: s.open(dsn)}
}

func (s *service) asVendor(database string) *harness.Database {
	return s.client(s.either("admin", "root"), database)
}

// createDatabase returns the customer's client for a new database.
func (s *service) createDatabase(name string) *harness.Database {
	s.client("customer", s.vendor.Name).Do(s.t, "CREATE DATABASE "+name)
	return s.client("customer", name)
}

func do(t *testing.T, db *harness.Database, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		db.Do(t, statement)
	}
}

// shell runs commands as the server's user, in its data directory.
func (s *service) shell(commands string) {
	s.t.Helper()
	must(s.t, s.process.Run(s.t.Context(), "sh", "-ec", "umask 077; cd "+s.process.Dir()+"; "+commands))
}

// createCA returns the certificate of a new CA. The server does not use it until switchCA.
func (s *service) createCA() string {
	const newCertificate = "openssl req -x509 -days 1 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
	s.shell(newCertificate + " -subj /CN=" + rand.Text() + " -keyout next-ca-key.pem -out next-ca.pem; " +
		newCertificate + " -subj /CN=server -keyout next-key.pem -out next-cert.pem -CA next-ca.pem -CAkey next-ca-key.pem" +
		" -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE")

	certificate, err := os.ReadFile(filepath.Join(s.process.Dir(), "next-ca.pem"))
	must(s.t, err)
	return string(certificate)
}

// switchCA returns when the server presents a certificate of the CA that was created last.
func (s *service) switchCA() {
	s.shell("cp next-ca.pem ca.pem; cp next-cert.pem server-cert.pem; cp next-key.pem server-key.pem")
	s.vendor.Do(s.t, s.either("SELECT pg_reload_conf()", "ALTER INSTANCE RELOAD TLS"))
	eventually.NoError(s.t, func() error {
		return s.process.Run(s.t.Context(), "openssl", "s_client", "-starttls", string(s.Engine), "-connect", s.process.Address(),
			"-CAfile", filepath.Join(s.process.Dir(), "ca.pem"), "-verify_return_error")
	})
}

func (s *service) trust(certificates string) {
	must(s.t, os.WriteFile(s.caFile+".new", []byte(certificates), 0o600))
	must(s.t, os.Rename(s.caFile+".new", s.caFile))
}

// restart kills the server, runs the commands whileDown in its data directory, and starts it again.
func (s *service) restart(whileDown string) {
	must(s.t, s.process.Kill())
	s.shell(whileDown)
	must(s.t, s.process.Restart(s.t.Context()))
	s.requireTLS()
}

// issueToken makes a new token the user's password. It has the length and the punctuation of Amazon's.
func (s *service) issueToken(user string) string {
	token := "db:5432/?Action=connect&X-Amz-Credential=a%2Fb&X-Amz-Signature=" + strings.Repeat(rand.Text(), 60)
	if s.Engine == harness.MySQL {
		token = token[:250] // its ordinary passwords cannot be much longer
	}
	s.vendor.Do(s.t, fmt.Sprintf(s.either("ALTER ROLE %s PASSWORD '%s' VALID UNTIL 'infinity'", "ALTER USER %s IDENTIFIED BY '%s'"), user, token))
	return token
}

// expireToken refuses the user's new logins, and leaves its sessions alone.
func (s *service) expireToken(user string) {
	s.vendor.Do(s.t, fmt.Sprintf(s.either("ALTER ROLE %s VALID UNTIL 'yesterday'", "ALTER USER %s IDENTIFIED BY RANDOM PASSWORD"), user))
}

// managed is a deployment whose databases are on a service.
type managed struct {
	*deployment
	service *service
}

// newDatabase creates a database and its users, as the customer.
func (m managed) newDatabase(name string) *database {
	s := m.service
	db := &database{Database: s.asVendor(name), participant: name, agent: name + "_agent", kind: string(s.Engine), adminDSN: s.adminDSN(name)}
	db.agentDSN = s.dsn(db.agent, name) + s.either("", "&allowCleartextPasswords=true")

	do(m.t, s.createDatabase(name),
		"CREATE USER "+name+s.either(" PASSWORD '", " IDENTIFIED BY '")+s.process.Password()+"'",
		"CREATE USER "+db.agent,
		"CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)",
		"GRANT SELECT, INSERT ON "+s.either("accounts", name+".*")+" TO "+name)
	m.renewToken(db)
	return db
}

func (m managed) asAdministrator(db *database, command string) (string, error) {
	return m.try("CONCORDAT_ADMIN_DSN=%q concordat database %s", db.adminDSN, command)
}

func (m managed) trySetup(db *database) (string, error) {
	return m.asAdministrator(db, "setup --app-user "+db.Name+" --agent-user "+db.agent)
}

func (m managed) setUp(db *database) {
	out, err := m.trySetup(db)
	must(m.t, err)
	if m.service.Engine == harness.MySQL && !strings.Contains(out, "cannot grant CONNECTION_ADMIN") {
		m.t.Errorf("setup does not warn of the missing privilege:\n%s", out)
	}
}

// renewToken runs the page's commands.
func (m managed) renewToken(db *database) {
	renewal := document.Blocks(m.t, harness.Root(), []string{
		"aws rds generate-db-auth-token --hostname HOST --port PORT --username NAME", "echo '" + m.service.issueToken(db.agent) + "'",
		"agent.password", db.participant + ".password",
	}, managedPage+": Log in with IAM tokens")
	m.run("%s", renewal[0].Commands)
}

// wantWorkingAfterReconnect keeps open sessions from hiding that no new one can be opened.
func (m managed) wantWorkingAfterReconnect() {
	m.t.Helper()
	for _, db := range []*database{m.seats, m.payments} {
		db.endSessions(m.t, db.agent)
		db.endSessions(m.t, db.Name)
	}
	m.wantWorking()
}

// enablePreparedTransactions begins with PostgreSQL's default.
func (m managed) enablePreparedTransactions() {
	s := m.service
	s.vendor.Do(m.t, "ALTER SYSTEM SET max_prepared_transactions = 0")
	s.restart("")
	s.vendor.Do(m.t, "ALTER SYSTEM SET max_prepared_transactions = 2000")
	if out, err := m.asAdministrator(m.seats, "setup --print-sql --agent-user "+m.seats.agent); err == nil || !strings.Contains(out, "max_prepared_transactions") {
		m.t.Fatalf("setup does not refuse the server before its restart:\n%s", out)
	}
	s.restart("")
}

// useTokens renews the tokens in time, and then lets one expire.
func (m managed) useTokens() {
	m.renewToken(m.seats)
	m.renewToken(m.payments)
	m.wantWorkingAfterReconnect()

	const row = 2
	m.service.expireToken(m.payments.agent)
	m.bookWhileLockedOut(row)
	m.system().WantDiagnosis(m.t, "database_down")
	if out, err := m.asAdministrator(m.payments, "drain --timeout 3s -- touch drained"); err == nil {
		m.t.Fatalf("the drain does not wait for the prepared payment:\n%s", out)
	}

	m.renewToken(m.payments)
	eventually.True(m.t, "the payment commits", func() bool { return m.payments.has(m.t, row) })
	m.wantWorking()
}

// rotateCA follows the page, and then lets the service switch first. The nodes are neither restarted nor reloaded.
func (m managed) rotateCA() {
	s := m.service
	first, err := os.ReadFile(s.caFile)
	must(m.t, err)
	second := s.createCA()
	s.trust(string(first) + second)
	m.restartApps()
	m.wantWorkingAfterReconnect()
	s.switchCA()
	m.wantWorkingAfterReconnect()
	s.trust(second)
	m.wantWorkingAfterReconnect()

	third := s.createCA()
	s.switchCA()
	m.payments.endSessions(m.t, m.payments.agent)
	m.system().WantDiagnosis(m.t, "payments.*unknown authority")
	s.trust(third)
	m.restartApps()
	m.wantWorking()
}

func (m managed) drain() {
	_, err := m.asAdministrator(m.payments, "drain -- touch drained")
	must(m.t, err)
	m.run("rm drained")
	m.wantWorking()

	const row = 3
	_, err = m.asAdministrator(m.payments, "drain --keep-closed")
	must(m.t, err)
	if _, err := m.book(m.apps["go"], row); err == nil || m.seats.has(m.t, row) || m.payments.has(m.t, row) {
		m.t.Fatalf("a booking does not roll back while payments is closed: %v", err)
	}
	m.setUp(m.payments)
	m.wantWorking()
}

func TestManagedService(t *testing.T) {
	onEachService(t, func(t *testing.T, s *service) {
		m := managed{newDeployment(t), s}
		m.createCA("")
		m.seats = m.newDatabase("seats")
		m.payments = m.newDatabase("payments")
		if s.Engine == harness.Postgres {
			m.enablePreparedTransactions()
		}
		m.setUp(m.seats)
		m.setUp(m.payments)
		m.listDatabases(m.seats, m.payments)
		m.appEnv = []string{"DATABASE_CA=" + s.caFile}
		m.launch("go")

		m.useTokens()
		m.rotateCA()
		m.drain()

		m.removeDatabase(m.payments, m.seats)
		m.wantLocalCommits()
		m.run("concordat doctor")
	})
}

// trial is the page's trial, in a terminal.
type trial struct {
	*document.Terminal
	holdBranch, finish, cleanUp document.Block
}

// startTrial runs the page's blocks up to the failover.
func startTrial(t *testing.T, s *service) trial {
	blocks := document.Blocks(t, harness.Root(), []string{"127.0.0.1:7", cluster.Network(t) + "1:7"}, managedPage+": Try your service")
	setup, beforeFailover := blocks[0], blocks[1:5]
	page, err := os.ReadFile(filepath.Join(harness.Root(), managedPage))
	must(t, err)
	statements := regexp.MustCompile(`(?m)^(CREATE|GRANT) .*;$`).FindAllString(string(page), -1)

	customer := s.createDatabase("trial")
	terminal := document.Open(t, t.TempDir(), "PATH="+cluster.Program("")+":"+os.Getenv("PATH"), "HOME="+t.TempDir(), "XDG_CONFIG_HOME=", "CONCORDAT_CREDENTIALS=",
		"KIND="+string(s.Engine), "CONCORDAT_ADMIN_DSN="+s.adminDSN("trial"), "CONCORDAT_DSN="+s.dsn("trial_agent", "trial"))
	terminal.Run(setup, nil)
	do(t, customer, statements...)
	for _, b := range beforeFailover {
		terminal.Run(b, nil)
	}
	return trial{Terminal: terminal, holdBranch: blocks[5], finish: blocks[6], cleanUp: blocks[7]}
}

func TestManagedTrial(t *testing.T) {
	onEachService(t, func(t *testing.T, s *service) {
		trial := startTrial(t, s)
		trial.Run(trial.holdBranch, nil)

		s.restart("")
		if prepared := s.vendor.Prepared(t); !strings.Contains(fmt.Sprint(prepared), "trial-3") {
			t.Fatalf("the third transaction is not prepared after the failover: %q", prepared)
		}
		trial.Run(trial.finish, nil)

		trial.Run(trial.cleanUp, nil)
		do(t, s.client("customer", s.vendor.Name), "DROP DATABASE trial", "DROP USER trial_agent")
	})
}

// The new primary is a copy from before the branch was prepared, as an asynchronous replica can be.
func TestManagedTrialFindsLoss(t *testing.T) {
	onEachService(t, func(t *testing.T, s *service) {
		trial := startTrial(t, s)
		s.restart("cp -a . ../replica")
		trial.Run(document.Commands(`until concordat tx submit --branch db='{"statements": [{"sql": "SELECT 1"}]}'; do sleep 0.1; done`), nil)
		trial.Run(trial.holdBranch, nil)

		s.restart("cd ..; rm -r data; mv replica data")
		impatient := strings.Replace(trial.finish.Commands, "--timeout 1m", "--timeout 5s", 1)
		trial.Run(document.Commands(impatient+"[ $? != 0 ]"), nil)
		trial.Run(document.Commands("until concordat participants lost-commits db | grep ^trial-3; do sleep 0.1; done"), nil)

		trial.Run(trial.cleanUp, nil)
		do(t, s.client("customer", s.vendor.Name), "DROP DATABASE trial", "DROP USER trial_agent")
	})
}
