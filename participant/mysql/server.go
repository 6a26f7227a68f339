package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// server describes the database server.
type server struct {
	version  string
	schema   string // the database, as the server names it
	journal  string // see journalName
	user     string // CURRENT_USER()
	mariaDB  bool
	numbers  [3]int
	detaches bool // XA PREPARE detaches a branch from its session (MySQL's default)
}

// readVersion parses VERSION(), such as 10.11.19-MariaDB-…, 5.5.5-10.11.19-MariaDB or 8.4.2. It rejects old servers:
// MariaDB rolled a prepared branch back when its session ended, and XA in MySQL was not safe against crashes.
func readVersion(version string) (server, error) {
	s := server{version: version, mariaDB: strings.Contains(strings.ToLower(version), "mariadb")}
	if s.mariaDB {
		version = strings.TrimPrefix(version, "5.5.5-") // for old clients
	}
	if _, err := fmt.Sscanf(version, "%d.%d.%d", &s.numbers[0], &s.numbers[1], &s.numbers[2]); err != nil {
		return s, fmt.Errorf("cannot parse the server version %q", s.version)
	}
	if s.mariaDB && !s.atLeast(10, 5) || !s.mariaDB && !s.atLeast(8, 0, 30) {
		return s, fmt.Errorf("version %s may lose prepared branches: upgrade the server to MariaDB 10.5 or MySQL 8.0.30, or newer", s.version)
	}
	return s, nil
}

func (s server) atLeast(numbers ...int) bool { return slices.Compare(s.numbers[:], numbers) >= 0 }

func (s server) kind() string {
	if s.mariaDB {
		return "mariadb"
	}
	return "mysql"
}

// readServer describes the server that connector reaches, and rejects an old one. It needs no privileges.
func readServer(ctx context.Context, connector driver.Connector) (server, error) {
	db := sql.OpenDB(connector)
	defer db.Close()
	var version, schema, user string
	if err := db.QueryRowContext(ctx, "SELECT VERSION(), COALESCE(DATABASE(), ''), CURRENT_USER()").Scan(&version, &schema, &user); err != nil {
		return server{}, err
	}
	s, err := readVersion(version)
	if err != nil {
		return s, err
	}
	v, err := pairs(ctx, db, "SHOW GLOBAL VARIABLES")
	s.schema, s.journal, s.user, s.detaches = schema, journalName(schema), user, isOn(v["xa_detach_on_prepare"])
	return s, err
}

// checkServer returns the findings of Diagnose that forbid a start, and logs the others.
func (m *manager) checkServer(ctx context.Context) error {
	findings, err := m.diagnose(ctx)
	for _, f := range findings {
		text := f.GetSubject() + ": " + f.GetMessage() + "; " + f.GetMend()
		switch f.GetLevel() {
		case pb.Finding_BROKEN:
			err = errors.Join(err, errors.New(text))
		case pb.Finding_ADVICE:
			m.options.Logger.Warn(text, "participant", m.options.Name)
		}
	}
	return err
}

// Diagnose checks the server's version, settings and table engines, and the user's privileges.
func (m *manager) Diagnose(ctx context.Context) ([]*pb.Finding, error) {
	findings, err := m.diagnose(ctx)
	if err == nil {
		m.diagnoseFormats(&findings)
		err = m.diagnoseApplications(ctx, &findings)
	}
	return findings, wrap("diagnose", err)
}

func (m *manager) diagnose(ctx context.Context) (sqlbranch.Findings, error) {
	v, err := pairs(ctx, m.control, "SHOW GLOBAL VARIABLES")
	if err != nil {
		return nil, err
	}
	findings := m.diagnoseSettings(v)
	for _, p := range []struct {
		level          pb.Finding_Level
		subject, query string
	}{
		{pb.Finding_BROKEN, "transactions", "SELECT COUNT(*) FROM information_schema.innodb_trx"},
		{pb.Finding_BROKEN, "prepared branches", "XA RECOVER"},
		{pb.Finding_ADVICE, "lock waits", m.server.lockWaits()}, // for the census
	} {
		err := execOn(ctx, m.control, p.query)
		if err != nil && errorNumber(err) == 0 {
			return nil, err
		}
		findings.Check(err == nil, p.level, p.subject, "readable", fmt.Sprint("not readable: ", err), m.server.setupAdvice())
	}
	if m.allowsSQL {
		if err := m.diagnoseCallers(ctx, &findings); err != nil {
			return nil, err
		}
	}
	if err := m.refreshUnsafeTables(ctx); err != nil {
		return nil, err
	}
	unsafe := *m.unsafeTables.names.Load()
	findings.Check(len(unsafe) == 0, pb.Finding_ADVICE, "engines", "all tables are transactional",
		strings.Join(slices.Compact(slices.Sorted(maps.Values(unsafe))), ", ")+": branches that touch them are refused", "ALTER TABLE … ENGINE=InnoDB")
	return findings, nil
}

// longestDecision is how long the session of a prepared branch should be able to stay idle.
const longestDecision = 10 * time.Minute

func (m *manager) diagnoseSettings(v map[string]string) (f sqlbranch.Findings) {
	const broken, advice = pb.Finding_BROKEN, pb.Finding_ADVICE
	s, flush := m.server, v["innodb_flush_log_at_trx_commit"]
	connections, _ := strconv.Atoi(v["max_connections"]) // 0 if missing
	need := m.branchConnections() + controlConnections + reserve
	wait, _ := strconv.Atoi(v["wait_timeout"])
	f.Check(s.mariaDB || !s.atLeast(9), advice, "version", s.version,
		s.version+": XA RECOVER, which the participant runs every few seconds, has crashed MySQL 9.6.0 under load", "use MySQL 8.4")
	f.Check(!isOn(v["wsrep_on"]), broken, "wsrep_on", "no Galera", "a Galera node, where XA is not allowed", "use a server without Galera")
	f.Check(!isOn(v["read_only"]) && !isOn(v["super_read_only"]), broken, "read_only", "writable",
		"the server is read-only (a replica?)", "use the DSN of the primary")
	f.Check(flush == "1", broken, "innodb_flush_log_at_trx_commit", "1",
		flush+": a machine crash may lose prepared branches", "SET GLOBAL innodb_flush_log_at_trx_commit = 1")
	f.Check(!isOn(v["log_bin"]) || v["sync_binlog"] == "1", advice, "sync_binlog", "1, or no binary log",
		v["sync_binlog"]+": after a machine crash, replicas and recovery may miss branches", "SET GLOBAL sync_binlog = 1")
	f.Check(connections >= need, broken, "max_connections", fmt.Sprint(connections), fmt.Sprintf("%d, but %d are needed", connections, need),
		fmt.Sprintf("SET GLOBAL max_connections = %d, or lower the participant's MaxBranches", need))
	f.Check(s.detaches || time.Duration(wait)*time.Second >= longestDecision, advice, "wait_timeout", fmt.Sprintf("%d s", wait),
		fmt.Sprintf("%d s: a branch that waits longer for its decision loses its session and must be settled from another", wait),
		"SET GLOBAL wait_timeout = 28800")
	return f
}

func isOn(value string) bool { return value == "ON" || value == "1" }
