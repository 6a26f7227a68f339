package pgschema

// Setup and the agent tell the libraries which statements may send a notification: see note_notifying_code.

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
)

// sqlUsersOfNames selects the names through which a statement reaches the functions and relations with the names $1: functions
// whose text matches $2, and the functions, views and tables with policies that depend on them.
const sqlUsersOfNames = `SELECT proname::text FROM pg_proc
WHERE oid >= 16384 AND pronamespace IS DISTINCT FROM to_regnamespace('concordat') AND prorettype <> 'trigger'::regtype AND prosrc ~* replace($2, '\b', '\y')
UNION
SELECT name FROM (
	SELECT tableoid, oid FROM pg_proc WHERE oid >= 16384 AND proname = ANY ($1) UNION ALL SELECT tableoid, oid FROM pg_class WHERE oid >= 16384 AND relname = ANY ($1)
) AS used JOIN pg_depend ON (refclassid, refobjid) = (used.tableoid, used.oid), LATERAL (
	SELECT proname FROM pg_proc WHERE classid = tableoid AND oid = objid
	UNION ALL SELECT relname FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE classid = r.tableoid AND r.oid = objid
	UNION ALL SELECT relname FROM pg_policy p JOIN pg_class c ON c.oid = polrelid WHERE classid = p.tableoid AND p.oid = objid
) AS users (name)`

// notifyingCode returns a pattern for the names through which a statement that does not write can send a notification, or
// nil if there are none.
func notifyingCode(ctx context.Context, conn *pgx.Conn, active []*code) (*string, error) {
	var names []string
	for _, c := range active {
		if c.runs == "anywhere" && slices.Contains(c.hazards, &notifications) {
			names = append(names, c.name)
		}
	}

	for {
		names = slices.Compact(slices.Sorted(slices.Values(names)))
		if len(names) == 0 {
			return nil, nil
		}

		pattern := patternOfNames(names)
		var users []string
		if err := conn.QueryRow(ctx, "SELECT ARRAY("+sqlUsersOfNames+")", names, pattern).Scan(&users); err != nil {
			return nil, err
		}
		users = slices.DeleteFunc(users, func(name string) bool { return slices.Contains(names, name) })
		if len(users) == 0 {
			return &pattern, nil
		}
		names = append(names, users...)
	}
}

const sqlCreateNotifyingCode = "CREATE OR REPLACE FUNCTION concordat.notifying_code() RETURNS text IMMUTABLE LANGUAGE sql RETURN"

// planNotifyingCode stores a result of notifyingCode. It follows planSettings, whose lock keeps the agent out.
func (p *planner) planNotifyingCode(pattern *string) {
	value := "NULL::text"
	if pattern != nil {
		value = "E'" + strings.ReplaceAll(*pattern, `\`, `\\`) + "'::text"
	}
	p.Add("DO $$ BEGIN IF concordat.notifying_code() IS DISTINCT FROM %s THEN %s %[1]s; END IF; END $$", value, sqlCreateNotifyingCode)
}

var nonWord = regexp.MustCompile(`\W+`)

// patternOfNames returns a regular expression that means the same in the languages of all libraries. Any text may stand for
// the characters of a name that are not ASCII letters or digits.
func patternOfNames(names []string) string {
	var patterns []string
	for _, name := range names {
		pattern := nonWord.ReplaceAllString(strings.ToLower(name), ".{1,63}")
		if !strings.HasPrefix(pattern, ".") && !strings.HasSuffix(pattern, "}") {
			pattern = `\b` + pattern + `\b`
		}
		patterns = append(patterns, pattern)
	}
	return strings.Join(patterns, "|")
}
