package mysql

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant"
)

// Open explains each misconfiguration and never reveals the password. Only an unreachable server is transient.
func TestOpenRefuses(t *testing.T) {
	dsn, _ := newDatabase(t)
	db := mariaDB.Admin()
	secret := mariaDB.Password()
	server := "@tcp(" + mariaDB.Address() + ")"
	name := databaseOf(dsn)
	// without returns the DSN of a new database whose journal's role lacks a privilege.
	without := func(privilege string) string {
		dsn, _ := newDatabase(t)
		mustExec(t, db, strings.ReplaceAll("REVOKE "+privilege+" FROM {}", "{}", "concordat_"+databaseOf(dsn)))
		return dsn
	}
	untrusted := "TLS"
	if text(t, db, "SELECT /*M! @@have_ssl = 'YES' */ /*!80000 TRUE */") == "1" { // newer servers generate a certificate
		untrusted = "certificate"
	}
	for what, test := range map[string]struct {
		dsn, wantText string
		transient     bool
	}{
		"no DSN":           {"", "user:password@tcp(host:port)/database", false},
		"no database":      {mariaDB.DSN("x", secret, ""), "names no database", false},
		"unreadable":       {"x:" + secret + "@tcp(127.0.0.1:1/db?p=%zz", "must have the form", false},
		"no such protocol": {"x:" + secret + "@tpc(127.0.0.1:3306)/bank", "must have the form", false},
		"port too high":    {"x:" + secret + "@tcp(127.0.0.1:99999)/bank", "port", false},
		"no such port":     {"x:" + secret + "@tcp(127.0.0.1:mariadb3)/bank", "port", false},
		"bad option":       {dsn + "?parseTime=" + secret, "must have the form", false},
		"many statements":  {dsn + "?multiStatements=true", "multiStatements", false},
		"local files":      {dsn + "?allowAllFiles=true", "allowAllFiles", false},
		"wrong password":   {strings.Replace(dsn, server, "x"+server, 1), "1045", false},
		"unknown user":     {"ann:" + secret + server + "/" + name, either("1045", "Error 1"), false}, // MySQL feigns a random login method
		"unknown database": {mariaDB.DSN(name, secret, "nowhere"), "104", false},
		"unknown variable": {dsn + "?colour=1", "1193", false},
		"no TLS there":     {dsn + "?tls=true", untrusted, false},
		"no PROCESS":       {without("PROCESS ON *.*"), "concordat database setup", false},
		"refused":          {"x:" + secret + "@tcp(127.0.0.1:1)/db", "refused", true},
		"no socket yet":    {"x:" + secret + "@unix(/nowhere/socket)/bank", "no such file", true},
	} {
		var log strings.Builder
		err := tryOpen(t, Options{Name: "p", DSN: test.dsn, Logger: slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))})
		if err == nil || !strings.Contains(err.Error(), test.wantText) || strings.Contains(err.Error()+log.String(), secret) || participant.IsTransient(err) != test.transient {
			t.Errorf("%s: transient %v, %v\n%s", what, participant.IsTransient(err), err, log.String())
		}
	}
	for variable, test := range map[string]struct{ bad, good, wantText string }{
		"innodb_flush_log_at_trx_commit": {"2", "1", "SET GLOBAL innodb_flush_log_at_trx_commit = 1"},
		"read_only":                      {"ON", "OFF", "the DSN of the primary"},
		"max_connections":                {"28", "300", "SET GLOBAL max_connections"},
	} {
		mustExec(t, db, "SET GLOBAL "+variable+" = "+test.bad)
		if _, err := newManager(t.Context(), Options{Name: "p", DSN: dsn}); err == nil || !strings.Contains(err.Error(), test.wantText) {
			t.Errorf("%s = %s: %v", variable, test.bad, err)
		}
		mustExec(t, db, "SET GLOBAL "+variable+" = "+test.good)
	}
}

// A password with special characters is parsed correctly or rejected. It never leaks into an error or host name.
func TestPasswordWithSpecialCharacters(t *testing.T) {
	const special = "@/:#?%&=+ '\\,()"
	for _, a := range special {
		for _, b := range special {
			password := "sec" + string(a) + "ret" + string(b) + "wxyz"
			for _, end := range []string{"/shop", "/shop?loc=Europe/Berlin", ""} {
				dsn := "shop:" + password + "@tcp(127.0.0.1:3306)" + end
				cfg, err := parseDSN(dsn, nil)
				switch {
				case err != nil:
					if text := err.Error(); strings.Contains(text, "sec") || strings.Contains(text, "ret") || strings.Contains(text, "wxyz") {
						t.Errorf("%s: %v", dsn, err)
					}
				case cfg.Addr != "127.0.0.1:3306" || cfg.DBName != "shop" || cfg.Passwd != password:
					t.Errorf("%s: address %s, database %s, password %s", dsn, cfg.Addr, cfg.DBName, cfg.Passwd)
				}
			}
		}
	}
}

// A password that changes while the participant runs is used for the next connection.
func TestPasswordChanges(t *testing.T) {
	dsn, _ := newDatabase(t)
	user, _, _ := strings.Cut(dsn, ":")
	var password atomic.Value
	change := func(to string) {
		password.Store(to)
		mustExec(t, mariaDB.Admin(), "ALTER USER "+user+"@'127.0.0.1' IDENTIFIED BY '"+to+"'")
	}
	change("first")
	m := open(t, Options{Name: "a", DSN: dsn, Password: func(context.Context) (string, error) { return password.Load().(string), nil }})
	change("second")
	m.control.SetMaxIdleConns(0) // the next statement needs a new connection
	if _, err := m.Identity(t.Context()); err != nil {
		t.Error(err)
	}
}

// A branch runs with the variables of the DSN.
func TestBranchHasTheVariablesOfTheDSN(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn + "?time_zone=%27%2B05%3A30%27"})
	if v := mustRun(t, m, next(plain("SELECT @@session.time_zone"))); !strings.Contains(v, "+05:30") {
		t.Errorf("the session's time zone: %s", v)
	}
}
