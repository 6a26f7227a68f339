package myschema

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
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
	var findings schema.Findings
	s.check(&findings)

	if blockers := findings.In(schema.Blocker); len(blockers) > 0 {
		return blockers[0].Consequence + "; " + blockers[0].Fix
	}
	return ""
}

func (s Support) check(f *schema.Findings) {
	server, _ := ParseVersion(s.version) // an unreadable version counts as too old
	series := server.Series()

	switch {
	case schema.MariaDB.IsTooOld(series):
		schema.RefuseVersion(f, "MariaDB "+series+" is too old, and can lose the rows of prepared branches", fmt.Sprintf("upgrade to a tested series (%s)", schema.MariaDB))
	case s.isListed:
		schema.MariaDB.WarnIfUntested(f, series, s.version, "an administrator has accepted the risk of lost writes")
	case schema.MariaDB.IsTested(series):
		schema.RefuseVersion(f, "the database has not been set up for MariaDB "+series, "repeat "+schema.SetupCommand+" with this release of Concordat")
	default:
		schema.RefuseVersion(f, "Concordat has not been tested with MariaDB "+series+", which may lose committed writes",
			fmt.Sprintf("use a tested series (%s), or accept the risk by running %s with --allow-untested-mariadb %s", schema.MariaDB, schema.SetupCommand, series))
	}

	if server.CopiesTablesOnline() {
		locksTables := slices.Contains(strings.Split(s.oldMode, ","), LockingCopyMode)
		wanted := strings.TrimPrefix(s.oldMode+","+LockingCopyMode, ",")
		f.Check(locksTables, s.oldMode, schema.Finding{
			Category: schema.Blocker, Subject: "old_mode", Page: schema.Manual("operate/databases.md#old_mode-in-mariadb"),
			Consequence: "without " + LockingCopyMode + ", ALTER TABLE can lose committed writes",
			Fix: fmt.Sprintf("add the line old_mode = %s under [mariadbd] in the server's configuration file, run SET GLOBAL old_mode = '%[1]s'; "+
				"and reconnect any session that will run DDL", wanted),
		})
	}
}

// allowedExperimental is the row of concordat_allowed that records the consent to MariaDB's risks. Only setup reads it.
const allowedExperimental = "experimental"

func allowedSeries(series string) string { return "MariaDB " + series }

// readAllowed returns the rows of concordat_allowed, or none if the database is not set up for this account.
func (s Server) readAllowed(ctx context.Context, db Querier) ([]string, error) {
	if _, err := s.readInstalled(ctx, db); err != nil { // a view in the table's place would run another user's code
		return nil, err
	}

	allowed, err := column(ctx, db, "SELECT name FROM "+s.Table("concordat_allowed"))
	if n := errorNumber(err); n == errNoSuchDatabase || n == errNoSuchTable || n == errTableDenied {
		return nil, nil
	}
	return allowed, err
}

// checkSupport adds the findings of a Support on MariaDB. It reads the version again, because c may predate an upgrade.
func (c checker) checkSupport(ctx context.Context, f *schema.Findings) error {
	if !c.MariaDB {
		return nil
	}

	allowed, err := c.readAllowed(ctx, c.db)
	if err != nil {
		return err
	}
	if c.setup != nil {
		allowed = append(allowed, consents(*c.setup)...)
	}

	var support Support
	if err := c.db.QueryRowContext(ctx, "SELECT VERSION(), @@GLOBAL.old_mode").Scan(&support.version, &support.oldMode); err != nil {
		return err
	}
	current, err := ParseVersion(support.version)
	support.isListed = slices.Contains(allowed, allowedSeries(current.Series()))
	support.check(f)

	// Every version gets this finding. A patch release has made online DDL unsafe before, so a version number proves nothing.
	onlineDDL := schema.Finding{
		Category: schema.WrongData, Subject: "online DDL", IsInherent: true, Page: schema.Manual("operate/maintenance.md#unsafe-ddl-in-mariadb"),
		Consequence: "support for MariaDB is experimental, because ALTER TABLE, CREATE INDEX and OPTIMIZE TABLE " +
			"can silently lose the committed writes of distributed transactions",
		Fix: "run every migration with 'concordat database drain --migration -- COMMAND', and turn off automatic migrations and scheduled OPTIMIZE jobs",
	}
	if lacksConsent := c.setup != nil && !slices.Contains(allowed, allowedExperimental); lacksConsent {
		onlineDDL.Category = schema.Blocker
		onlineDDL.Fix = "accept the risk by running setup with --allow-experimental-mariadb. From then on, " + onlineDDL.Fix
	}
	f.Add(onlineDDL)
	return err
}

// consents returns the rows of concordat_allowed that a setup with these options stores.
func consents(options schema.Options) (names []string) {
	for _, series := range slices.Concat(schema.MariaDB.Tested, options.AllowUntestedMariaDB) {
		if isAllowable(series) {
			names = append(names, allowedSeries(series))
		}
	}
	if options.AllowExperimentalMariaDB {
		names = append(names, allowedExperimental)
	}
	return names
}

var seriesPattern = regexp.MustCompile(`^[1-9]\d?\.(0|[1-9]\d?)$`)

func isAllowable(series string) bool {
	return seriesPattern.MatchString(series) && !schema.MariaDB.IsTooOld(series)
}

// planAllowed stores the tested series and the administrator's consents.
func (p *planner) planAllowed(ctx context.Context) (err error) {
	if p.From > 0 {
		p.allowed, err = p.server.readAllowed(ctx, p.conn)
	}
	if !p.server.MariaDB {
		return err
	}

	for _, series := range p.options.AllowUntestedMariaDB {
		p.Require(isAllowable(series), "--allow-untested-mariadb: %q is not a release series after %s, such as 12.3", series, schema.MariaDB.Tested[0])
	}

	for _, name := range consents(p.options) {
		if !slices.Contains(p.allowed, name) {
			p.Add("INSERT IGNORE INTO concordat_allowed (name) VALUES ('%s')", name)
		}
	}
	return err
}
