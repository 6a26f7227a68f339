package dump

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"regexp"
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

// sqlFingerprint distinguishes a server from its replicas, which must have another server_id, and from copies elsewhere.
const sqlFingerprint = "SHA2(CONCAT_WS(' ', @@server_id, @@hostname, @@port, @@datadir), 256)"

// sameServerOnly returns a condition that is true on the server with a fingerprint. Elsewhere, EXP overflows.
func sameServerOnly(fingerprint string) string {
	return fmt.Sprintf("EXP(IF(%s = '%s', 0, 1000)) > 0", sqlFingerprint, fingerprint)
}

// overflow is how the dump programs report the error of sameServerOnly.
var overflow = regexp.MustCompile(`(?i)out of range in 'exp\(`)

var errOtherServer = errors.New("the dump program has reached another server than the one that the cluster uses, such as a replica: " +
	"use the primary's own address in the DSN, rather than that of a load balancer")

// mySQL starts the dump program during the pause, because these servers cannot pass a snapshot to another session.
// Concordat's tables are in a database of their own, so the dump lacks them.
//
// The program makes its own connection, which a load balancer may lead to another server. So each of its queries for rows
// has a condition that fails on any server but the one that was identified.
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
	server, err := identifyMySQL(ctx, cfg)
	if err != nil {
		return myschema.WithAdvice(err, cfg)
	}

	// Option files could change the server or the kind of dump. Every user of the machine can read a command line, so
	// the password is in the environment.
	m := &mySQL{args: []string{"--no-defaults", "--single-transaction", "--verbose", "--no-tablespaces", "--routines", "--events", "--hex-blob"}}
	m.args = append(m.args, "--where="+sameServerOnly(server.fingerprint))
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
	j.instance = server.instance
	return nil
}

// mySQLServer is the server that a DSN has led to.
type mySQLServer struct {
	myschema.Server
	instance, fingerprint string
}

func identifyMySQL(ctx context.Context, cfg *mysql.Config) (server mySQLServer, _ error) {
	connector, err := mysql.NewConnector(cfg)
	if err != nil {
		return server, myschema.ErrDSN
	}
	pool := sql.OpenDB(connector)
	defer pool.Close()

	// The dump program does not override this setting, and reports no error for the rows that it cuts off.
	var limit string
	if err := pool.QueryRowContext(ctx, "SELECT @@GLOBAL.sql_select_limit LIMIT 1").Scan(&limit); err != nil {
		return server, err
	}
	if limit != myschema.NoSelectLimit {
		return server, fmt.Errorf("the server's sql_select_limit would truncate each table in the dump to %s rows: "+
			"as an administrator, run SET GLOBAL sql_select_limit = DEFAULT", limit)
	}

	// One statement reads both, because a proxy may send each statement to another server.
	if server.Server, err = myschema.ReadServer(ctx, pool); err == nil {
		err = pool.QueryRowContext(ctx, "SELECT ("+server.SQLIdentify()+"), "+sqlFingerprint+" LIMIT 1").Scan(&server.instance, &server.fingerprint)
	}
	_, server.instance, _ = strings.Cut(server.instance, " ")
	return server, err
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
		return m.finish()
	case <-wait.Done():
		return wait.Err()
	}
}

func (m *mySQL) finish() error {
	err := m.wait()
	if err != nil && overflow.MatchString(err.Error()) {
		return errOtherServer
	}
	return err
}

func (m *mySQL) close() { _ = m.wait() }
