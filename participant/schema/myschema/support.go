package myschema

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Several series of MariaDB lose the rows of prepared branches, each in its own way. So branches run only on a series that
// is tested or that the administrator has allowed, and only with safe settings. An upgrade, a failover or a restart can
// change both at any time. Each new branch therefore checks them, and nothing else does: an unsupported server is still
// admitted, and its prepared branches are still settled.
//
// This file has the rule for setup, doctor and submitted branches. The block check_server applies it to applications.

// LockingCopyMode is the value of old_mode that makes ALTER TABLE lock a table while copying it.
const LockingCopyMode = "LOCK_ALTER_TABLE_COPY"

// CopiesTablesOnline reports whether the server needs LockingCopyMode. Its online copy misses the writes of detached branches.
func (s Server) CopiesTablesOnline() bool { return s.MariaDB && s.atLeast(11, 2) }

// Support has the facts that decide whether a MariaDB server may run new branches.
type Support struct {
	version  string
	oldMode  string
	isListed bool // concordat_allowed has the server's series
}

// SQLSupport selects the columns of a Support, in Concordat's database on MariaDB.
const SQLSupport = "VERSION(), @@GLOBAL.old_mode, " +
	"EXISTS (SELECT 1 FROM concordat_allowed WHERE name = CONCAT('MariaDB ', SUBSTRING_INDEX(VERSION(), '.', 2)))"

// Columns returns the destinations for the columns of SQLSupport.
func (s *Support) Columns() []any { return []any{&s.version, &s.oldMode, &s.isListed} }

// Problem says why the server must not run new branches, and how to correct that. It is empty for a supported server.
func (s Support) Problem() string {
	var findings sqlbranch.Findings
	s.check(&findings)

	for _, f := range findings {
		if f.GetLevel() == pb.Finding_BROKEN {
			return f.GetMessage() + "; " + f.GetMend()
		}
	}
	return ""
}

func (s Support) check(f *sqlbranch.Findings) {
	server, _ := ParseVersion(s.version) // an unreadable version counts as too old
	series := server.Series()
	refuse := func(problem, hint string) { f.Check(false, pb.Finding_BROKEN, "version", "", problem, hint) }

	switch {
	case schema.MariaDB.IsTooOld(series):
		refuse("MariaDB "+series+" is too old, and can lose the rows of prepared branches", fmt.Sprintf("upgrade to a tested series (%s)", schema.MariaDB))
	case s.isListed:
		schema.MariaDB.WarnIfUntested(f, series, s.version, "an administrator has accepted the risk of lost writes")
	case schema.MariaDB.IsTested(series):
		refuse("the database has not been set up for MariaDB "+series, "repeat "+schema.SetupCommand+" with this release of Concordat")
	default:
		refuse("Concordat has not been tested with MariaDB "+series+", which may lose committed writes",
			fmt.Sprintf("use a tested series (%s), or accept the risk by running %s with --allow-untested-mariadb %s", schema.MariaDB, schema.SetupCommand, series))
	}

	if server.CopiesTablesOnline() {
		locksTables := slices.Contains(strings.Split(s.oldMode, ","), LockingCopyMode)
		wanted := strings.TrimPrefix(s.oldMode+","+LockingCopyMode, ",")
		f.Check(locksTables, pb.Finding_BROKEN, "old_mode", s.oldMode, "without "+LockingCopyMode+", ALTER TABLE can lose committed writes",
			fmt.Sprintf("add the line old_mode = %s under [mariadbd] in the server's configuration file, run SET GLOBAL old_mode = '%[1]s'; "+
				"and reconnect any session that will run DDL", wanted))
	}
}

// allowedExperimental is the row of concordat_allowed that records the consent to MariaDB's risks. Only setup reads it.
const allowedExperimental = "experimental"

func allowedSeries(series string) string { return "MariaDB " + series }

// readAllowed returns the rows of concordat_allowed, or none if the database is not set up.
func (s Server) readAllowed(ctx context.Context, db Querier) ([]string, error) {
	allowed, err := column(ctx, db, "SELECT name FROM "+s.Table("concordat_allowed"))
	if n := errorNumber(err); n == errNoSuchDatabase || n == errNoSuchTable {
		return nil, nil
	}
	return allowed, err
}

// checkSupport adds the findings of a Support on MariaDB. It reads the version again, because s may predate an upgrade.
func (s Server) checkSupport(ctx context.Context, db Querier, allowed []string, f *sqlbranch.Findings) error {
	if !s.MariaDB {
		return nil
	}

	var support Support
	if err := db.QueryRowContext(ctx, "SELECT VERSION(), @@GLOBAL.old_mode").Scan(&support.version, &support.oldMode); err != nil {
		return err
	}
	current, err := ParseVersion(support.version)
	support.isListed = slices.Contains(allowed, allowedSeries(current.Series()))
	support.check(f)
	f.Check(false, pb.Finding_ADVICE, OnlineDDLSubject, "", onlineDDLRisk, onlineDDLPrecaution)
	return err
}

// OnlineDDLSubject is the subject of the warning that every version of MariaDB gets. A patch release has made online DDL
// unsafe before, so a version number cannot show that a server is safe.
const OnlineDDLSubject = "online DDL"

const (
	onlineDDLRisk = "support for MariaDB is experimental, because ALTER TABLE, CREATE INDEX and OPTIMIZE TABLE " +
		"can silently lose the committed writes of distributed transactions"
	onlineDDLPrecaution = "run every migration with 'concordat database drain --migration -- COMMAND', " +
		"and turn off automatic migrations and scheduled OPTIMIZE jobs (see " + schema.BugsPage + ")"
)

var seriesPattern = regexp.MustCompile(`^[1-9]\d?\.(0|[1-9]\d?)$`)

// planAllowed stores the tested series and the administrator's consents, and returns them with the earlier ones.
func (p *planner) planAllowed(ctx context.Context) ([]string, error) {
	if !p.server.MariaDB {
		return nil, nil
	}

	var allowed []string
	if isTrusted := p.From > 0; isTrusted { // planSchema has found no view in the table's place
		var err error
		if allowed, err = p.server.readAllowed(ctx, p.conn); err != nil {
			return nil, err
		}
	}
	allow := func(name string) {
		if !slices.Contains(allowed, name) {
			allowed = append(allowed, name)
			p.Add("INSERT IGNORE INTO concordat_allowed (name) VALUES ('%s')", name)
		}
	}

	for _, series := range slices.Concat(schema.MariaDB.Tested, p.options.AllowUntestedMariaDB) {
		isValid := seriesPattern.MatchString(series) && !schema.MariaDB.IsTooOld(series)
		p.Require(isValid, "--allow-untested-mariadb: %q is not a release series after %s, such as 12.3", series, schema.MariaDB.Tested[0])
		if isValid {
			allow(allowedSeries(series))
		}
	}

	if p.options.AllowExperimentalMariaDB {
		allow(allowedExperimental)
	}
	p.Require(slices.Contains(allowed, allowedExperimental), "%s. As a precaution, %s. To accept this, add --allow-experimental-mariadb",
		onlineDDLRisk, onlineDDLPrecaution)
	return allowed, nil
}
