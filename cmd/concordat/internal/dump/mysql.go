package dump

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

// connectTimeout applies unless a DSN has its own.
const connectTimeout = 10 * time.Second

// afterSnapshot is the first message of mariadb-dump and mysqldump after START TRANSACTION WITH CONSISTENT SNAPSHOT. If a
// release omitted it, the pause would wait for the end of the dump or reach its limit. No wrong dump could result.
const afterSnapshot = "-- Setting savepoint"

// mySQL starts the dump program during the pause, because these servers cannot pass a snapshot to another session.
// Concordat's tables are in a database of their own, so the dump lacks them.
//
// The program makes its own connection, whose server is not checked. So the address must lead to exactly one server.
type mySQL struct {
	*program
	args []string
}

func connectMySQL(ctx context.Context, db Database, j *job) error {
	cfg, err := myschema.ParseDSN(db.MySQL, nil)
	if err != nil {
		return err
	}
	cfg.Passwd = cmp.Or(db.Password, cfg.Passwd)
	cfg.Timeout = cmp.Or(cfg.Timeout, connectTimeout)
	server, instance, err := identifyMySQL(ctx, cfg)
	if err != nil {
		return myschema.WithAdvice(err, cfg)
	}

	// Option files could change the server or the kind of dump. Every user of the machine can read a command line, so
	// the password is in the environment.
	m := &mySQL{args: []string{"--no-defaults", "--single-transaction", "--verbose", "--no-tablespaces", "--routines", "--events", "--hex-blob"}}
	name := "mariadb-dump"
	if !server.MariaDB {
		name = "mysqldump"
		m.args = append(m.args, "--set-gtid-purged=OFF") // which would take a global read lock
	}
	m.args = append(m.args, connectionArgs(cfg, myschema.CAFile(db.MySQL), server.MariaDB)...)
	m.args = append(m.args, "--", cfg.DBName)

	if m.program, j.Program, err = newProgram(ctx, name, j.output, []string{"MYSQL_PWD=" + cfg.Passwd}); err != nil {
		return err
	}
	if !server.MariaDB && strings.Contains(j.Program, "MariaDB") {
		return errors.New("the server is MySQL, but mysqldump comes from MariaDB: put MySQL's mysqldump first in $PATH")
	}
	j.source = m
	j.instance = instance
	return nil
}

func identifyMySQL(ctx context.Context, cfg *mysql.Config) (server myschema.Server, instance string, _ error) {
	connector, err := mysql.NewConnector(cfg)
	if err != nil {
		return server, "", myschema.ErrDSN
	}
	pool := sql.OpenDB(connector)
	defer pool.Close()

	// The dump program does not override this setting, and reports no error for the rows that it cuts off.
	var limit string
	if err := pool.QueryRowContext(ctx, "SELECT @@GLOBAL.sql_select_limit LIMIT 1").Scan(&limit); err != nil {
		return server, "", err
	}
	if limit != myschema.NoSelectLimit {
		return server, "", fmt.Errorf("the server's sql_select_limit would truncate each table in the dump to %s rows: "+
			"as an administrator, run SET GLOBAL sql_select_limit = DEFAULT", limit)
	}

	if server, err = myschema.ReadServer(ctx, pool); err == nil {
		err = pool.QueryRowContext(ctx, server.SQLIdentify()).Scan(&instance)
	}
	_, instance, _ = strings.Cut(instance, " ")
	return server, instance, err
}

// connectionArgs translates a DSN into options of the dump program. It never asks for weaker TLS than the DSN does.
func connectionArgs(cfg *mysql.Config, caFile string, mariaDB bool) []string {
	args := []string{"--user=" + cfg.User, "--protocol=socket", "--socket=" + cfg.Addr}
	if host, port, err := net.SplitHostPort(cfg.Addr); cfg.Net != "unix" && err == nil {
		args = []string{"--user=" + cfg.User, "--protocol=tcp", "--host=" + host, "--port=" + port}
	}
	if caFile != "" {
		args = append(args, "--ssl-ca="+caFile)
	}

	required := cfg.TLS != nil && !cfg.AllowFallbackToPlaintext
	switch verified := required && !cfg.TLS.InsecureSkipVerify; {
	case mariaDB && verified:
		return append(args, "--ssl", "--ssl-verify-server-cert")
	case mariaDB && cfg.TLS != nil:
		return append(args, "--ssl", "--skip-ssl-verify-server-cert")
	case mariaDB:
		return append(args, "--skip-ssl")
	case verified && caFile == "":
		return append(args, "--ssl-mode=VERIFY_IDENTITY", "--ssl-capath=/etc/ssl/certs") // it has no default
	case verified:
		return append(args, "--ssl-mode=VERIFY_IDENTITY")
	case required:
		return append(args, "--ssl-mode=REQUIRED")
	}
	return append(args, "--get-server-public-key")
}

func (m *mySQL) openSnapshot(wait context.Context) error {
	opened := make(chan struct{})
	signal := sync.OnceFunc(func() { close(opened) })
	err := m.start(m.args, func(line string) bool {
		if strings.HasPrefix(line, afterSnapshot) {
			signal()
		}
		return strings.HasPrefix(line, "-- ")
	})
	if err != nil {
		return err
	}

	select {
	case <-opened:
		return nil
	case <-m.exited:
		return m.err
	case <-wait.Done():
		return wait.Err()
	}
}

func (m *mySQL) finish() error { return m.wait() }

func (m *mySQL) close() { _ = m.wait() }
