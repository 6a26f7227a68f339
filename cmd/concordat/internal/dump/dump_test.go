package dump

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// Every user of a machine can read the command line of pg_dump.
func TestWithoutPassword(t *testing.T) {
	for dsn, want := range map[string]string{
		"postgres://ann:secret@a:1,b:2/bank?sslmode=require":  "postgres://ann@a:1,b:2/bank?sslmode=require",
		"postgresql://ann:se?cret@a/bank":                     "postgresql://ann@a/bank",
		" postgresql+psycopg://ann:secret@a/bank\n":           "postgresql://ann@a/bank",
		"postgres://a:1/bank?password=secret":                 "postgres://a:1/bank",
		"postgres:///bank?user=ann&password=secret&port=1":    "postgres:///bank?user=ann&port=1",
		`host=a password = 'se cr\'et user=x' dbname='b ank'`: "host=a dbname='b ank'",
		`password=se\ cret user=ann`:                          "user=ann",
	} {
		if got := withoutPassword(dsn); got != want {
			t.Errorf("%s: got %s, want %s", dsn, got, want)
		}
	}
}

func TestConnectionArgsKeepTLS(t *testing.T) {
	for dsn, want := range map[string][2]string{ // for MariaDB and for MySQL
		"ann@tcp(a:1)/bank?ssl-ca=/etc/ca.pem": {"--port=1 --ssl-ca=/etc/ca.pem --ssl --ssl-verify-server-cert", "--ssl-ca=/etc/ca.pem --ssl-mode=VERIFY_IDENTITY"},
		"ann@tcp(a)/bank?tls=true":             {"--port=3306 --ssl --ssl-verify-server-cert", "--ssl-mode=VERIFY_IDENTITY"},
		"ann@tcp(a)/bank?tls=skip-verify":      {"--ssl --skip-ssl-verify-server-cert", "--ssl-mode=REQUIRED"},
		"ann@unix(/run/socket)/bank":           {"--user=ann --protocol=socket --socket=/run/socket", "--socket=/run/socket"},
	} {
		cfg, err := myschema.ParseDSN(dsn, nil)
		if err != nil {
			t.Fatal(err)
		}
		for i, mariaDB := range []bool{true, false} {
			if got := strings.Join(connectionArgs(cfg, myschema.CAFile(dsn), mariaDB), " "); !strings.Contains(got, want[i]) {
				t.Errorf("%s: got %s, want %s", dsn, got, want[i])
			}
		}
	}
}

func TestPgDumpConnectsAsTheDriverDoes(t *testing.T) {
	for dsn, want := range map[string]string{
		"host=a password=b sslrootcert=system": "PGPASSWORD=b PGHOSTADDR= PGSSLMODE=verify-full",
		"host=a password=b sslmode=require":    "PGPASSWORD=b PGHOSTADDR=",
	} {
		pool, err := pgschema.ParseDSN(dsn)
		if err != nil {
			t.Fatal(err)
		}
		if got := strings.Join(environment(pool.ConnConfig), " "); got != want {
			t.Errorf("%s: got %s, want %s", dsn, got, want)
		}
	}
}

func TestSelectLimitOfTheServerIsRefused(t *testing.T) {
	server, err := dbserver.StartMariaDB(t.Context())
	skip.IfMissing(t, err)
	defer server.Close()
	cfg, err := myschema.ParseDSN(server.DSN("root", server.Password(), "mysql"), nil)
	if err != nil {
		t.Fatal(err)
	}

	identifyAfter := func(statement string) error {
		if _, err := server.Admin().Exec(statement); err != nil {
			t.Fatal(err)
		}
		_, err := identifyMySQL(t.Context(), cfg)
		return err
	}

	const advice = "SET GLOBAL sql_select_limit = DEFAULT"
	if err := identifyAfter("SET GLOBAL sql_select_limit = 1000"); err == nil || !strings.HasSuffix(err.Error(), advice) {
		t.Errorf("with a limit: %v", err)
	}
	if err := identifyAfter(advice); err != nil {
		t.Errorf("after following the advice: %v", err)
	}
}

func TestSnapshotOutlastsTransactionTimeout(t *testing.T) {
	server, err := dbserver.StartPostgres(nil)
	skip.IfMissing(t, err)
	defer server.Close()
	config, err := pgx.ParseConfig(server.AdminDSN("postgres"))
	if err != nil {
		t.Fatal(err)
	}

	conn, err := pgschema.Dial(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())

	set, err := conn.Exec(t.Context(), "SELECT set_config(name, '1h', false) FROM pg_settings WHERE name = 'transaction_timeout'")
	if err != nil {
		t.Fatal(err)
	}
	if set.RowsAffected() == 0 {
		t.Skip("the setting is new in PostgreSQL 17")
	}

	if err := (&postgres{conn: conn}).openSnapshot(t.Context()); err != nil {
		t.Fatal(err)
	}
	var timeout string
	if err := conn.QueryRow(t.Context(), "SHOW transaction_timeout").Scan(&timeout); err != nil || timeout != "0" {
		t.Errorf("the snapshot's transaction has the timeout %q, %v", timeout, err)
	}
}
