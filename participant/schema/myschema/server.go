package myschema

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/go-sql-driver/mysql"
)

// Server describes a server, and the database and user of a session.
type Server struct {
	Version  string
	MariaDB  bool
	Database string // the application's, as the server names it
	User     Account
	numbers  [3]int
}

// ForgetsPrivilegesAtSetRole reports whether SET ROLE may drop the user's own privileges on the current database, until
// the next USE. MySQL 8.0.33 does that, and 8.4.2 does not.
func (s Server) ForgetsPrivilegesAtSetRole() bool { return !s.MariaDB && !s.atLeast(8, 4, 2) }

// ReadServer describes what db is connected to. It needs no privileges.
func ReadServer(ctx context.Context, db Querier) (Server, error) {
	var version, database, user string
	if err := db.QueryRowContext(ctx, "SELECT VERSION(), COALESCE(DATABASE(), ''), CURRENT_USER()").Scan(&version, &database, &user); err != nil {
		return Server{}, err
	}
	s, err := ParseVersion(version)
	s.Database = database
	s.User = parseAccount(user)
	return s, err
}

// ParseVersion parses VERSION(), such as 10.11.19-MariaDB-…, 5.5.5-10.11.19-MariaDB or 8.4.2.
func ParseVersion(version string) (Server, error) {
	s := Server{Version: version, MariaDB: strings.Contains(strings.ToLower(version), "mariadb")}
	if s.MariaDB {
		version = strings.TrimPrefix(version, "5.5.5-") // for old clients
	}
	if _, err := fmt.Sscanf(version, "%d.%d.%d", &s.numbers[0], &s.numbers[1], &s.numbers[2]); err != nil {
		return s, fmt.Errorf("cannot parse the server version %q", s.Version)
	}
	return s, nil
}

// Series returns the release series, such as 11.8.
func (s Server) Series() string { return fmt.Sprintf("%d.%d", s.numbers[0], s.numbers[1]) }

func (s Server) atLeast(numbers ...int) bool { return slices.Compare(s.numbers[:], numbers) >= 0 }

// Journal returns the name of Concordat's database. The libraries derive it in the same way.
func (s Server) Journal() string { return "concordat_" + s.Database }

// Table returns the quoted, full name of one of Concordat's tables or procedures.
func (s Server) Table(name string) string { return Quote(s.Journal()) + "." + name }

// SQLIdentify returns a query for the session id and the name of the instance, separated by a space. The procedure
// concordat_find_instance computes the same name, and explains it.
func (s Server) SQLIdentify() string {
	status := "performance_schema.global_status"
	id := ", @@server_uuid"
	if s.MariaDB {
		status = "information_schema.global_status"
		id = ""
	}
	return fmt.Sprintf("SELECT CONCAT(CONNECTION_ID(), ' ', LEFT(SHA2(X'%x', 256), 8), '/', UNIX_TIMESTAMP() - CAST(variable_value AS SIGNED), '.',"+
		" LEFT(SHA2(CONCAT_WS(' ', @@hostname, @@port, @@datadir%s), 256), 12)) FROM %s WHERE variable_name = 'Uptime' LIMIT 1", s.Database, id, status)
}

// SQLProcesslist returns a table of the server's sessions, with the columns id, user, host, db, command, time, state and info.
//
// In MySQL 9.7, the table in information_schema fails while any session runs a statement that has an emoji. The one in
// the performance schema does not, but it is complete only if that schema is on, and may grow.
func (s Server) SQLProcesslist() string {
	if s.MariaDB || !s.atLeast(9) {
		return "information_schema.processlist"
	}
	const from, isComplete = "SELECT id, user, host, db, command, time, state, info FROM ", "@@performance_schema AND @@performance_schema_max_thread_instances = -1"
	return "(" + from + "performance_schema.processlist WHERE " + isComplete +
		" UNION ALL " + from + "information_schema.processlist WHERE NOT (" + isComplete + ")) AS processlist"
}

// SQLBinaryLogStatus returns the statement that shows the position and the filters of the binary log. MySQL 8.2 renamed it.
func (s Server) SQLBinaryLogStatus() string {
	if !s.MariaDB && s.atLeast(8, 2) {
		return "SHOW BINARY LOG STATUS"
	}
	return "SHOW MASTER STATUS"
}

// plainName matches a name that needs no quotes and, with the prefix, fits the 32 characters of a role in MySQL.
var plainName = regexp.MustCompile(`^\w{1,22}$`)

// Role returns the role that has the agent's privileges. It needs no quotes.
func (s Server) Role() string {
	if plainName.MatchString(s.Database) {
		return s.Journal()
	}
	return fmt.Sprintf("concordat_%.8x", sha256.Sum256([]byte(s.Database)))
}

// Account is a user or a role. MariaDB's roles have no host.
type Account struct{ Name, Host string }

// parseAccount parses NAME or NAME@HOST.
func parseAccount(text string) Account {
	if at := strings.LastIndex(text, "@"); at >= 0 {
		return Account{text[:at], text[at+1:]}
	}
	return Account{Name: text}
}

// String quotes the account for GRANT.
func (a Account) String() string {
	if a.Host == "" {
		return Quote(a.Name)
	}
	return Quote(a.Name) + "@" + Quote(a.Host)
}

// Quote quotes an identifier.
func Quote(name string) string { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }

// Error numbers of MariaDB and MySQL.
const (
	errDatabaseDenied   = 1044
	errAccessDenied     = 1045
	errNoSuchDatabase   = 1049
	errSyntax           = 1064
	errTableDenied      = 1142
	errColumnDenied     = 1143
	errNoSuchThread     = 1094
	errNoSuchTable      = 1146
	errLockTimeout      = 1205
	errPrivilegeNeeded  = 1227
	errStatementTimeout = 1969 // MariaDB
	errQueryTimeout     = 3024 // MySQL
	errXARolledBack     = 1402
	errNoPassword       = 1698 // access denied
	errCannotConvert    = 3854
)

// errorNumber returns the number of a database error, or 0 for any other err.
func errorNumber(err error) uint16 {
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok {
		return e.Number
	}
	return 0
}

// Querier is a *sql.DB or *sql.Conn.
type Querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// each scans every row of a query into dest and then calls f.
func each(ctx context.Context, db Querier, query string, dest []any, f func(), args ...any) error {
	rows, err := db.QueryContext(ctx, query, args...)
	if err != nil {
		return err
	}
	defer rows.Close()

	for rows.Next() {
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		f()
	}
	return rows.Err()
}

// column returns the values of a query with one column.
func column(ctx context.Context, db Querier, query string, args ...any) (values []string, err error) {
	var value string
	err = each(ctx, db, query, []any{&value}, func() { values = append(values, value) }, args...)
	return values, err
}

// pairs maps the first column of a query to the second.
func pairs(ctx context.Context, db Querier, query string) (map[string]string, error) {
	found := map[string]string{}
	var key, value string
	return found, each(ctx, db, query, []any{&key, &value}, func() { found[key] = value })
}

// ReadOnly is an expression that reports whether the server is read-only. Newer releases of MariaDB show read_only as a word.
// An Amazon Aurora reader sets only innodb_read_only.
const ReadOnly = "(CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only)"

// IsUnprintableStatement reports whether a read of processlist or innodb_trx in information_schema has failed because
// another session is running a statement with an emoji, as in MySQL 9.7. The server has checked privileges by then.
func IsUnprintableStatement(err error) bool {
	return errorNumber(err) == errCannotConvert
}

// IsTimeout reports whether the server has ended a statement that ran or waited too long.
func IsTimeout(err error) bool {
	return slices.Contains([]uint16{errLockTimeout, errStatementTimeout, errQueryTimeout}, errorNumber(err))
}
