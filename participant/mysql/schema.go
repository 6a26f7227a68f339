package mysql

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"database/sql/driver"
	_ "embed"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// sqlServer is the part of sqlIdentify that is cheap enough for every branch. concordat_begin_branch has the same
// expression, and compares its value with the one that the agent has stored.
const sqlServer = "CONCAT_WS(' ', CAST(%s AS BINARY) /*M!101101 , @@server_uid */ /*M! , @@datadir */ /*!80000 , @@server_uuid */)"

// sqlProcedureMode precedes the creation of procedures, which keep these settings whatever their callers use.
const sqlProcedureMode = "SET NAMES utf8mb4, sql_mode = 'STRICT_ALL_TABLES'"

var (
	//go:embed journal.sql
	journalSQL string
	//go:embed application.sql
	applicationSQL string
	//go:embed procedures.sql
	proceduresSQL string
)

// createTable matches a statement of journal.sql or application.sql, and the name of its table.
var createTable = regexp.MustCompile(`CREATE TABLE IF NOT EXISTS (\w+)[^;]+`)

// createProcedure matches a statement of procedures.sql: its head, the name within that, and its body.
var createProcedure = regexp.MustCompile(`(?ms)^(CREATE .*? PROCEDURE (\w+).*?)^(BEGIN$.*?^END)//`)

// procedure is a stored procedure of procedures.sql.
type procedure struct {
	name   string
	source string // the statement in the file, with its delimiter
	// version is a digest of source. The server does not keep the exact text of a procedure, so the agent recognizes
	// an outdated one by this.
	version string
	create  string // the statement with version as its COMMENT
}

func procedures() (list []procedure) {
	for _, match := range createProcedure.FindAllStringSubmatch(proceduresSQL, -1) {
		source, head, name, body := match[0], match[1], match[2], match[3]
		sum := sha256.Sum256([]byte(source))
		version := fmt.Sprintf("Concordat %x", sum[:8])
		list = append(list, procedure{name, source, version, head + "COMMENT '" + version + "'\n" + body})
	}
	return list
}

// Schema returns a script for the mariadb or mysql client that creates the tables and procedures of a participant. It
// may be repeated. Only the name of the database is taken from dsn; without a valid one, it is DATABASE.
func Schema(dsn string) string {
	database := "DATABASE"
	if cfg, err := parseDSN(dsn); err == nil {
		database = cfg.DBName
	}

	routines := proceduresSQL
	for _, p := range procedures() {
		routines = strings.Replace(routines, p.source, "DROP PROCEDURE IF EXISTS "+p.name+"//\n"+p.create+"//", 1)
	}
	return fmt.Sprintf("%s;\nUSE %s;\n%sUSE %s;\n%s\n%s", sqlProcedureMode, journalName(database), journalSQL, quote(database), applicationSQL, routines)
}

// missingTables returns the names and statements of the tables of a script that a database lacks.
func (m *manager) missingTables(ctx context.Context, database, script string) (names, statements []string, _ error) {
	for _, match := range createTable.FindAllStringSubmatch(script, -1) {
		create, name := match[0], match[1]
		err := execOn(ctx, m.control, "SELECT 1 FROM "+quote(database)+"."+name+" LIMIT 0")
		if errorNumber(err) == errNoSuchTable {
			names, statements = append(names, name), append(statements, create)
		} else if err != nil {
			return nil, nil, fmt.Errorf("table %s: %w", name, err)
		}
	}
	return names, statements, nil
}

// createJournal creates the missing tables of the journal.
func (m *manager) createJournal(ctx context.Context) error {
	names, statements, err := m.missingTables(ctx, m.server.journal, journalSQL)
	for i, create := range statements {
		if err := execOn(ctx, m.control, create); isDenied(err) {
			return fmt.Errorf("table %s is missing and the role may not create it: GRANT CREATE ON %[2]s.* TO %[2]s, "+
				"or create the tables manually (concordat agent mysql --print-schema): %[3]w", names[i], m.server.journal, err)
		} else if err != nil {
			return fmt.Errorf("table %s: %w", names[i], err)
		}
	}
	return err
}

// table returns the full name of a table of application.sql.
func (s server) table(name string) string { return quote(s.schema) + "." + name }

// missingObjects returns the statements that bring the tables and procedures of the application's database up to date.
func (m *manager) missingObjects(ctx context.Context) (names, statements []string, err error) {
	if names, statements, err = m.missingTables(ctx, m.server.schema, applicationSQL); err != nil {
		return nil, nil, err
	}
	versions, err := pairs(ctx, m.control, "SELECT routine_name, routine_comment FROM information_schema.routines"+
		" WHERE routine_schema = ? AND routine_type = 'PROCEDURE'", m.server.schema)
	for _, p := range procedures() {
		version, exists := versions[p.name]
		if version == p.version {
			continue
		}
		if exists && !m.server.mariaDB { // MySQL cannot replace a procedure
			statements = append(statements, "DROP PROCEDURE IF EXISTS "+p.name)
		}
		names, statements = append(names, p.name), append(statements, p.create)
	}
	return names, statements, err
}

// install creates or replaces the missingObjects. In MySQL a prepared branch locks the procedures that it has called,
// and only a running agent can settle it. So after a lock timeout install succeeds, and sets m.installAgain.
func (m *manager) install(ctx context.Context) error {
	_, statements, err := m.missingObjects(ctx)
	if err != nil || len(statements) == 0 {
		return err
	}
	c, err := m.control.Conn(ctx)
	if err != nil {
		return err
	}
	defer discard(c)
	for _, statement := range append([]string{"USE " + quote(m.server.schema), sqlProcedureMode, "SET lock_wait_timeout = 1"}, statements...) {
		switch err := execOn(ctx, c, statement); {
		case errorNumber(err) == errLockTimeout:
			m.installAgain.Store(true)
			return nil
		case err != nil && errorNumber(err) != errProcedureExists: // otherwise another process was faster
			return err
		}
	}
	return nil
}

// discard closes a connection instead of returning it to its pool.
func discard(c *sql.Conn) { _ = c.Raw(func(any) error { return driver.ErrBadConn }) }

// openApplications lets applications begin branches, if the role has the privileges. A participant that only serves
// payloads does not need them, so their lack is only logged.
func (m *manager) openApplications(ctx context.Context) error {
	installed := m.install(ctx)
	// Even with outdated procedures, there may be branches to settle. An ordinary restart writes nothing, because a
	// backup may block all writes.
	var published bool
	err := m.control.QueryRowContext(ctx, "SELECT COUNT(*), (SELECT 1 FROM "+m.server.table("concordat_marker")+" LIMIT 1) FROM "+
		m.server.table("concordat_owner")+" WHERE participant = ?", m.options.Name).Scan(&published, new(any))
	if now, bound := m.Instance(); err == nil && (!published || m.options.NewIncarnation || now != bound) {
		m.applications = true
		if err = execOn(ctx, m.control, "DELETE FROM "+m.server.table("concordat_marker")+" WHERE branch = ''"); err == nil {
			err = m.republish(ctx)
		}
	}
	m.applications = err == nil
	for _, err := range []error{installed, err} {
		if err != nil && (errorNumber(err) == 0 || isTransient(err)) {
			return err
		}
	}
	if m.notInstalled = errors.Join(installed, err); m.notInstalled != nil {
		m.options.Logger.Warn("interactive transactions cannot use this database; "+m.applicationsAdvice(), "participant", m.options.Name, "error", m.notInstalled)
	}
	return nil
}

func (m *manager) applicationsAdvice() string {
	return m.server.setupAdvice() + " and then restart the agent"
}

// diagnoseApplications checks what application branches need. A participant that only serves payloads needs none of it.
func (m *manager) diagnoseApplications(ctx context.Context, f *sqlbranch.Findings) error {
	missing, _, err := m.missingObjects(ctx)
	if err != nil && errorNumber(err) == 0 {
		return err
	}
	advice := m.applicationsAdvice()
	switch {
	case m.notInstalled != nil:
		err = m.notInstalled
	case err == nil && len(missing) > 0:
		err, advice = fmt.Errorf("missing or of another version: %s", strings.Join(missing, ", ")), "restart the agent, which creates them"
		if m.installAgain.Load() {
			advice = "settle the prepared branches that lock them; the agent then replaces them"
		}
	}
	f.Check(err == nil, pb.Finding_ADVICE, "application branches", "tables and procedures are installed",
		fmt.Sprint("interactive transactions cannot use this database: ", err), advice)
	if err := m.diagnoseKill(ctx, f); err != nil || m.server.mariaDB {
		return err
	}
	var detaches bool
	err = m.control.QueryRowContext(ctx, "SELECT @@GLOBAL.xa_detach_on_prepare").Scan(&detaches)
	f.Check(detaches, pb.Finding_ADVICE, "xa_detach_on_prepare", "ON",
		"OFF: only users with SESSION_VARIABLES_ADMIN can take part in interactive transactions", "SET PERSIST xa_detach_on_prepare = ON")
	return err
}
