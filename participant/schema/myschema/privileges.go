package myschema

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

// privilegeList has names such as SELECT or ALL PRIVILEGES.
type privilegeList []string

func (l privilegeList) any(wanted ...string) bool {
	return slices.ContainsFunc(l, func(name string) bool { return name == "ALL PRIVILEGES" || slices.Contains(wanted, name) })
}

// privileges are those that a session has on all objects of one database.
type privileges struct {
	global   privilegeList // granted on *.*, and not revoked for this database
	database privilegeList // includes global
}

func (p privileges) listsTables() bool {
	return p.database.any("SELECT", "INSERT", "UPDATE", "DELETE", "SHOW VIEW", "REFERENCES")
}

func (p privileges) listsRoutines() bool {
	return p.global.any("SELECT", "SHOW_ROUTINE") || p.database.any("EXECUTE", "CREATE ROUTINE", "ALTER ROUTINE", "SHOW CREATE ROUTINE")
}

// wideGrant matches a line of SHOW GRANTS about whole databases: the verb, the privileges, and a pattern for the names.
var wideGrant = regexp.MustCompile("^(GRANT|REVOKE) ([A-Z_, ]+) ON (\\*|`(?:[^`]|``)+`)\\.\\* (?:TO|FROM) ")

// privileges reads the session's grants, including those of its roles.
func (c checker) privileges(ctx context.Context, database string) (privileges, error) {
	grants, err := column(ctx, c.db, "SHOW GRANTS")
	return parseGrants(grants, database), err
}

func parseGrants(grants []string, database string) (p privileges) {
	var exact, byWildcard, revoked privilegeList
	for _, grant := range grants {
		match := wideGrant.FindStringSubmatch(grant)
		if match == nil {
			continue
		}

		names := strings.Split(strings.ReplaceAll(match[2], ", ", ","), ",")
		pattern := strings.ReplaceAll(strings.Trim(match[3], "`"), "``", "`")
		switch {
		case match[1] == "REVOKE":
			if pattern == database {
				revoked = append(revoked, names...)
			}
		case match[3] == "*":
			p.global = append(p.global, names...)
		case strings.ReplaceAll(pattern, `\`, "") == database:
			exact = append(exact, names...)
		case isLike(database, pattern):
			byWildcard = append(byWildcard, names...)
		}
	}

	// The server uses only the most specific grant that matches.
	if len(exact) == 0 {
		exact = byWildcard
	}
	p.global = slices.DeleteFunc(p.global, func(name string) bool { return revoked.any(name) })
	p.database = slices.Concat(p.global, exact)
	return p
}

// isLike is SQL's operator LIKE.
func isLike(text, pattern string) bool {
	expression := strings.NewReplacer(`\\_`, "_", `\\%`, "%", "_", ".", "%", ".*").Replace(regexp.QuoteMeta(pattern))
	matches, _ := regexp.MatchString("^"+expression+"$", text) // an invalid pattern matches nothing
	return matches
}

// checkJournalGrants looks for accounts that may change Concordat's objects or rows. Those with such privileges on *.*
// can change the grant tables too, and so are administrators.
func (c checker) checkJournalGrants(ctx context.Context, f *schema.Findings) error {
	find := func(onDatabase, onTable string) ([]string, error) {
		const account = "SELECT CONCAT('`', User, '`@`', Host, '`') FROM "
		accounts, err := column(ctx, c.db, account+"mysql.db WHERE ? LIKE Db AND 'mysql' NOT LIKE Db AND 'Y' IN ("+onDatabase+")"+
			" UNION "+account+"mysql.tables_priv WHERE Db = ? AND ("+onTable+")", c.Journal(), c.Journal())
		return accounts, err
	}

	// They could replace one of the agent's tables with a view that calls their function.
	owners, err := find("Create_priv, Alter_priv, Drop_priv, Trigger_priv, Create_view_priv, Create_routine_priv, Alter_routine_priv",
		"CONCAT(Table_priv) REGEXP 'Create|Alter|Drop|Trigger'")
	if err != nil {
		return unreadableIfDenied(err, f, "the privileges of other accounts")
	}
	owners = slices.DeleteFunc(owners, func(account string) bool { return account == c.User.String() })
	f.Report(schema.Finding{
		Category: schema.Blocker, Subject: "owners of " + c.Journal(), Page: schema.Manual("operate/databases.md#preventing-privilege-escalation"),
		Consequence: "they may change the objects in " + c.Journal() + ", and could so run code as the agent",
		Fix:         "revoke those privileges, which SHOW GRANTS FOR the account lists",
	}, owners)

	// Applications need to insert markers, and the agent's role writes most tables.
	writers, err := find("Insert_priv, Update_priv, Delete_priv", "User <> '"+c.Role()+"' AND CONCAT(Table_priv, Column_priv) REGEXP"+
		" IF(Table_name = 'concordat_marker', 'Update|Delete', 'Insert|Update|Delete')")
	f.Report(schema.ExcessGrants, slices.DeleteFunc(writers, func(account string) bool { return slices.Contains(owners, account) }))
	return err
}

// checkTrustedUsers says who can split a transaction on MariaDB.
func (c checker) checkTrustedUsers(ctx context.Context, f *schema.Findings) error {
	if !c.MariaDB {
		return nil
	}

	users, err := column(ctx, c.db, "SELECT CONCAT(User, '@', Host) FROM mysql.user WHERE Host <> '' AND User <> 'mariadb.sys'") // a role has no host
	f.Add(schema.Finding{
		Category: schema.WrongData, Subject: "trusted users", IsInherent: true, Page: schema.Manual("operate/databases.md#every-user-of-a-mariadb-server-is-trusted"),
		Consequence: "MariaDB lets every user of the server commit or roll back any prepared branch, so all of them must be trusted",
		Fix:         "do not share the server with users that you do not trust",
	}, users...)
	return unreadableIfDenied(err, f, "the list of users")
}

// sqlMarkerReaders selects the accounts that can log in, and that can learn the names of a database's branches, by
// themselves or through their roles. It takes the name of Concordat's database twice. Every account has the mandatory roles.
const sqlMarkerReaders = `WITH RECURSIVE readers (user, host) AS (
	SELECT User, Host FROM mysql.user WHERE Select_priv = 'Y'
	UNION SELECT User, Host FROM mysql.db WHERE ? LIKE Db AND Select_priv = 'Y'
	UNION SELECT User, Host FROM mysql.tables_priv WHERE Db = ? AND Table_name = 'concordat_marker' AND CONCAT(Table_priv, Column_priv) REGEXP 'Select'
	UNION SELECT User, Host FROM mysql.global_grants WHERE Priv = 'XA_RECOVER_ADMIN'
	UNION SELECT to_user, to_host FROM mysql.role_edges JOIN readers ON from_user = user AND from_host = host
)
SELECT User, Host FROM mysql.user WHERE account_locked = 'N' AND ((User, Host) IN (SELECT user, host FROM readers)
	OR EXISTS (SELECT 1 FROM readers WHERE REGEXP_REPLACE(CONCAT(',', @@mandatory_roles, '@'), '[\\x60\\x27\\x22 ]', '') REGEXP CONCAT(',\\Q', readers.user, '\\E[@,]')))`

// noteTrustedAccounts says who will be able to split a transaction on MySQL, where any account may finish a prepared
// branch whose name it knows. Every database has such accounts, so this is not in the list of checks.
func (p *planner) noteTrustedAccounts(ctx context.Context) error {
	if p.server.MariaDB {
		return nil
	}

	journal := p.server.Journal()
	readers, err := p.accounts(ctx, sqlMarkerReaders, journal, journal)
	var names []string
	for _, account := range slices.Concat(readers, p.agents, p.apps) {
		names = append(names, account.Name+"@"+account.Host)
	}

	p.Warn("MySQL lets every account that can read %s commit or roll back its branches, so all of these must be trusted: %s (see %s)",
		journal, strings.Join(slices.Compact(slices.Sorted(slices.Values(names))), ", "), schema.Manual("operate/databases.md#mysql-accounts-that-can-read-the-markers-are-trusted"))
	return err
}
