package deploy

import (
	"database/sql"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver pgx

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// databases are the servers that all deployment files assume: PostgreSQL with seats and MySQL with payments, each
// with the user app. They are not set up for Concordat.
type databases struct {
	*strings.Replacer                   // puts their addresses and passwords in place of those in the examples
	appDSNs           map[string]string // by driver
	mySQLAdmin        *sql.DB
}

func startDatabases(t *testing.T) databases {
	postgres, err := dbserver.StartPostgres(nil)
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, postgres.Close()) })

	// Like Debian's package and MySQL, the server has a certificate that nobody can verify.
	must(t, postgres.Run(t.Context(), "sh", "-ec", "umask 077; cd "+postgres.Dir()+"; openssl req -x509 -days 1 -nodes -newkey ec "+
		"-pkeyopt ec_paramgen_curve:P-256 -subj /CN=server -keyout server.key -out server.crt; echo 'ssl = on' >>concordat.conf"))
	must(t, postgres.Kill())
	must(t, postgres.Restart(t.Context()))

	// The deployment files must work with MySQL's default for this setting, which other tests change.
	mySQL, err := dbserver.StartMySQL(cluster.Within(t, cluster.Patience), "--log-bin-trust-function-creators=OFF")
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, mySQL.Close()) })

	password := postgres.Password()
	execute(t, open(t, "pgx", postgres.AdminDSN("postgres")), "CREATE ROLE app LOGIN PASSWORD '"+password+"'", "CREATE DATABASE seats OWNER app")
	execute(t, mySQL.Admin(), "CREATE DATABASE payments", "CREATE USER app IDENTIFIED BY '"+password+"'", "GRANT ALL ON payments.* TO app")

	administrator, _, _ := strings.Cut(postgres.AdminDSN(""), "@")
	return databases{
		strings.NewReplacer(
			"postgres:5432", postgres.Address(), "10.0.0.4:5432", postgres.Address(),
			"mysql:3306", mySQL.Address(), "10.0.0.5:3306", mySQL.Address(),
			"postgres://postgres:ADMIN_PASSWORD", administrator, "postgres://postgres:${ADMIN_PASSWORD:?}", administrator,
			"root:ADMIN_PASSWORD", "root:"+mySQL.Password(), "root:${ADMIN_PASSWORD:?}", "root:"+mySQL.Password(),
			"APP_PASSWORD", password,
		),
		map[string]string{"pgx": postgres.DSN("app", "seats"), "mysql": mySQL.DSN("app", password, "payments")},
		mySQL.Admin(),
	}
}

// setUp runs the commands of deploy.md that set both databases up. dir has the directory credentials.
func (d databases) setUp(t *testing.T, dir string) {
	steps := blocks(t, "deploy.md", "package")
	shell(t, dir, d.Replace(steps[slices.IndexFunc(steps, func(step string) bool { return strings.Contains(step, "database setup") })]))
}

func open(t *testing.T, driver, dsn string) *sql.DB {
	db, err := sql.Open(driver, dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func execute(t *testing.T, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		_, err := db.ExecContext(t.Context(), statement)
		must(t, err)
	}
}

// expectCommit waits until three nodes serve both databases, and commits an interactive transaction over them. dir
// has the directory credentials, and node is the IP address of a node.
func (d databases) expectCommit(t *testing.T, dir, node string) {
	t.Helper()
	operate := func(command string) (string, error) {
		return tryShell(t, dir, "concordat "+command+" --credentials credentials --nodes "+node+":7001")
	}
	await := func(command, text string, count int) {
		eventually.NoError(t, func() error {
			out, err := operate(command)
			if err == nil && strings.Count(out, text) < count {
				err = fmt.Errorf("%s does not print %q %d times:\n%s", command, text, count, out)
			}
			return err
		})
	}
	await("doctor --all", "is served", 6)

	// 127.0.0.1 is in every node's certificate.
	shop := openShop(t, dir+"/credentials/operator-admin.pem", d, []string{"https://" + forwardPort(t, "127.0.0.1:0", node+":7201")})
	shop.wantWorking(t, func() (string, error) { return operate("doctor") })
	await("tx list", "COMMITTED", 1) // the agents have confirmed both branches
}

// forwardPort publishes target at another address until the test ends, and returns that address with its port.
func forwardPort(t *testing.T, address, target string) string {
	listener, err := net.Listen("tcp", address)
	must(t, err)
	t.Cleanup(func() { _ = listener.Close() })

	pipe := func(to, from net.Conn) {
		defer to.Close()
		_, _ = io.Copy(to, from)
	}
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			if out, err := net.Dial("tcp", target); err == nil {
				go pipe(in, out)
				go pipe(out, in)
			} else {
				_ = in.Close()
			}
		}
	}()
	return listener.Addr().String()
}
