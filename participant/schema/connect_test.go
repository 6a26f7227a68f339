package schema_test

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// Setup prints the error of Connect. A separate agent, a node and doctor show that of Open.
func TestMistakesInADSNShowNoPassword(t *testing.T) {
	mistakes := []string{
		"u:SECRET@tcp(ADDRESS)/db", "mysql://u:SECRET@ADDRESS/db", "mysql://u:SECRET@tcp(ADDRESS)/db", "u:SECRET@ADDRESS/db",
		"u:a/SECRET@tcp(ADDRESS)", "u:a@SECRET/db", "u/SECRET@tcp(ADDRESS)/db", "u@SECRET@tcp(ADDRESS)/db", "u;SECRET@tcp(ADDRESS)/db",
		"tcp(u:SECRET@ADDRESS)/db", "tcp(u:SECRET)/db", "tcp(u:SECRET:1)/db", "unix(u:SECRET@/tmp/socket)/db",
		"VALID?password=SECRET", "VALID?PWD=SECRET", "VALID?token=!SECRET!", "VALID;password=SECRET", "VALID?ssl-ca=/ca;password=SECRET",
		"mysql://u:a@SECRET@ADDRESS/db", "mysql://u:1/SECRET@ADDRESS/db", "mysql://u;SECRET@ADDRESS/db", "mysql://u:SECRET/db", "mariadb://u:1?SECRET@ADDRESS/db",
		"mysql+pymysql://ADDRESS/db?user=u&password=SECRET", "mysql://u:SECRET@ADDRESS/db?ssl-mode=REQUIRED", "mysql://u:SECRET@ADDRESS/db?ssl=SECRET",
		"jdbc:mysql://ADDRESS/db?user=u&password=SECRET", "Server=ADDRESS;Uid=u;Pwd=SECRET",

		"postgres://u:SECRET@ADDRESS/db", "postgres://u:a@SECRET@ADDRESS/db", "postgres://u:a/SECRET@ADDRESS/db", "postgres://u:a#SECRET@ADDRESS/db",
		"postgres://u:1?SECRET@ADDRESS/db", "postgres://u:a%SECRET@ADDRESS/db", "postgres://u;SECRET@ADDRESS/db", "postgres://u:SECRET/db",
		"postgres://ADDRESS/db?user=u&password=a&SECRET", "postgres://ADDRESS/db?user=u;password=SECRET",
		"postgresql+psycopg://u:SECRET@ADDRESS/db?sslmode=disable", "jdbc:postgresql://ADDRESS/db?user=u&password=SECRET",
		"host=127.0.0.1 port=PORT user=u password=a SECRET dbname=db", "host=127.0.0.1;user=u;password=SECRET", "host=/tmp;password=SECRET",
		"host=127.0.0.1 port=PORT user= password=SECRET", "host=127.0.0.1 port=PORT dbname=db,password=SECRET", "Host=127.0.0.1;Username=u;Password=SECRET",
	}

	onBoth(t, func(d *database) {
		must(d, d.setup())
		const secret = "canary"
		fill := strings.NewReplacer("SECRET", secret, "VALID", d.dsn(d.adminUser),
			"ADDRESS", either(d, pgServer.Address(), myServer.Address()), "PORT", fmt.Sprint(either(d, pgServer.Port(), myServer.Port())))

		for _, mistake := range mistakes {
			var log strings.Builder
			dsn := fill.Replace(mistake)
			logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
			_, setupErr := either(d, pgschema.Connect, myschema.Connect)(d.Context(), dsn, d.source)
			var agentErr error
			if d.isPostgres {
				_, agentErr = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: dsn, Logger: logger})
			} else {
				_, agentErr = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn, Logger: logger})
			}

			shown := fmt.Sprintf("setup: %v\nagent: %v\n%s", setupErr, agentErr, &log)
			if setupErr == nil || agentErr == nil || strings.Contains(strings.ToLower(shown), secret) {
				d.Errorf("%s:\n%s", mistake, shown)
			}
		}
	})
}

func TestURLsOfOtherTools(t *testing.T) {
	onBoth(t, func(d *database) {
		d.options.AgentPassword = " p@ss:/?#%+ "
		must(d, d.setup())

		for _, scheme := range either(d, []string{"postgresql+psycopg", "postgres+asyncpg"}, []string{"mysql", "mariadb", "mysql+pymysql"}) {
			dsn := " " + d.url(scheme) + "\r\n"
			admin, err := either(d, pgschema.Connect, myschema.Connect)(d.Context(), dsn, d.source)
			must(d, err)
			must(d, admin.Close())

			var store postgres.Store
			if d.isPostgres {
				store, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: dsn})
			} else {
				store, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn})
			}
			must(d, err)
			must(d, store.Close())
		}
	})
}

// url returns the agent's DSN as a URL.
func (d *database) url(scheme string) string {
	user := url.UserPassword(d.options.AgentUser, d.options.AgentPassword)
	return fmt.Sprintf("%s://%s@%s/%s", scheme, user, either(d, pgServer.Address(), myServer.Address()), d.name)
}

func TestPostgresRefusesAnOptionForTLSThatItWouldIgnore(t *testing.T) {
	for options, accepted := range map[string]bool{
		"ssl_ca=ca.pem": false, "ssl=yes": false, "tls=true": false, "sslMode=require": false,
		"ssl=true": true, "ssl=require": true, "ssl_renegotiation_limit=0": true, "ssl_app.tenant=1": true,
	} {
		if _, err := pgschema.ParseDSN("postgresql+pg8000://u@127.0.0.1/db?" + options); (err == nil) != accepted {
			t.Errorf("%s: got %v", options, err)
		}
	}
}

// The lengths reach each case of SHA-crypt: shorter than a digest, as long, and longer.
func TestSetupSendsAHashOfThePassword(t *testing.T) {
	onBoth(t, func(d *database) {
		for i, password := range []string{"canary", `canary'\"$%-` + strings.Repeat("x", 20), strings.Repeat("canary", 12)} {
			d.options.AgentUser = fmt.Sprint(d.name, "_agent", i)
			d.options.AgentPassword = password
			if script := d.plan().Script; strings.Contains(script, "canary") {
				d.Errorf("the setup sends the password %s", password)
			}
			must(d, d.setup())
			d.logsIn(password)
		}
	})
}

// logsIn checks that the agent can connect with password.
func (d *database) logsIn(password string) {
	d.Helper()
	var store postgres.Store
	var err error
	get := func(context.Context) (string, error) { return password, nil }
	if dsn := d.dsn(d.options.AgentUser); d.isPostgres {
		store, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: dsn, Password: get})
	} else {
		store, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn, Password: get})
	}
	must(d, err)
	must(d, store.Close())
}

// startWithPrivateCA replaces myServer, until the test ends, by a server whose certificate is valid for 127.0.0.1 and
// signed by itself. It returns the certificate's file.
func startWithPrivateCA(t *testing.T) (caFile string) {
	donor := httptest.NewTLSServer(nil)
	donor.Close()
	key, err := x509.MarshalPKCS8PrivateKey(donor.TLS.Certificates[0].PrivateKey)
	must(t, err)

	dir := dbserver.OpenTemp(t)
	caFile, keyFile := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "key.pem")
	must(t, os.WriteFile(caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: donor.Certificate().Raw}), 0o644))
	must(t, os.WriteFile(keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o644))

	shared := myServer
	start := dbserver.StartMariaDB
	if shared.IsMySQL() {
		start = dbserver.StartMySQL
	}
	own, err := start(t.Context(), "--ssl-cert="+caFile, "--ssl-key="+keyFile)
	must(t, err)
	myServer = own
	t.Cleanup(func() {
		myServer = shared
		must(t, own.Close())
	})
	return caFile
}

func TestServerWithAPrivateCA(t *testing.T) {
	caFile := startWithPrivateCA(t)
	otherCA := auth.Directory(t.TempDir())
	must(t, otherCA.Create())
	d := newMySQL(t)
	must(d, d.setup())
	d.do(d.root, "ALTER USER $DB_agent REQUIRE SSL")

	pemText, err := os.ReadFile(caFile)
	must(t, err)
	must(t, os.WriteFile(caFile+".marked", append([]byte("\ufeff"), pemText...), 0o644))

	native := d.dsn(d.options.AgentUser)
	for dsn, problem := range map[string]string{
		d.url("mysql"):                                         "Access denied",
		d.url("mysql") + "?ssl-mode=REQUIRED":                  "",
		d.url("mysql") + "?ssl-mode=VERIFY_CA":                 "ssl-ca=FILE",
		d.url("mysql+pymysql") + "?ssl_ca=" + caFile:           "",
		d.url("mysql+pymysql") + "?ssl_ca=" + otherCA.CAFile(): "unknown authority",

		native + "?ssl-ca=" + caFile + ".marked":          "",
		native + "?ssl-ca=" + caFile:                      "",
		native + "?tls=true&ssl-ca=" + caFile:             "",
		native + "?tls=true":                              "ssl-ca=FILE",
		native + "?ssl-ca=" + otherCA.CAFile():            "unknown authority",
		native + "?ssl-ca=" + caFile + ".missing":         "no such file",
		native + "?ssl-ca=" + os.DevNull:                  "PEM",
		native + "?ssl-ca=" + caFile + "&tls=skip-verify": "leave out the option tls",
	} {
		admin, setupErr := myschema.Connect(d.Context(), dsn, d.source)
		store, agentErr := mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn})
		if problem != "" {
			d.mentions(setupErr, problem)
			d.mentions(agentErr, problem)
			continue
		}
		must(d, errors.Join(setupErr, agentErr))
		must(d, errors.Join(admin.Close(), store.Close()))
	}
}
