package myschema

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestRowsFollowCallsViewsAndTriggers(t *testing.T) {
	got := codeRows([]code{
		{"view", "report", "", "select balance from bank.balances"},
		{"view", "balances", "", "select bank.Reserve(1) AS balance"},
		{"function", "reserve", "", "BEGIN CALL lock_account; RETURN 1; END"},
		{"procedure", "lock_account", "", "SELECT n INTO @n FROM account FOR\nUPDATE"},
		{"function", "touch", "", "BEGIN UPDATE account SET n = n; RETURN 1; END"},
		{"function", "recursive", "", "RETURN recursive(n) + touch()"},
		{"function", "plain", "", "RETURN (SELECT reserve, REPLACE(name, 'a', 'b') FROM booking)"},
		{"function", "pure", "", "RETURN (SELECT 1 + 2)"},
		{"procedure", "add_once", "", "INSERT INTO tag SELECT 1 FROM DUAL WHERE NOT EXISTS (SELECT * FROM tag)"},
		{"event", "purge", "", "SELECT n FROM account FOR UPDATE"},

		{"trigger", "once", "booking", "SET @n = reserve(1)"},
		{"trigger", "covered", "ledger", "BEGIN IF (SELECT SUM(n) FROM ledger) < 0 THEN SIGNAL SQLSTATE '45000'; END IF; END"},
		{"trigger", "pay", "orders", "INSERT INTO bank.ledger VALUES (NEW.n)"},
		{"view", "entries", "", "select n from bank.ledger"},
		{"trigger", "upsert", "visit", "BEGIN UPDATE total SET n = n + 1; IF ROW_COUNT() = 0 THEN INSERT INTO total VALUES (1); END IF; END"},
		{"trigger", "audit", "account", "BEGIN INSERT INTO log VALUES (NEW.n); UPDATE total SET n = n + 1; END"},
	})

	want := []string{
		`locks \bbalances\b`, `locks \brecursive(`, `locks \breport\b`, `locks \breserve(`, `locks \btouch(`,
		`locks:gaps \bbalances\b`, `locks:gaps \bcall\b.*\badd_once\b`, `locks:gaps \breport\b`, `locks:gaps \breserve(`,
		`locks:gaps ^balances$`, `locks:gaps ^booking$`, `locks:gaps ^report$`, `locks:gaps ^visit$`,
		`locks:read \bplain(`, `locks:read ^entries$`, `locks:read ^ledger$`, `locks:read ^orders$`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestLockingRowMatchesItsName(t *testing.T) {
	long := strings.Repeat("a-b", 21)
	for _, c := range []struct{ kind, name, use, other string }{
		{"function", "Reserve", "SELECT bank.RESERVE(1)", "SELECT reserve, pre_reserve(1)"},
		{"view", "balances", "FROM `balances` b", "FROM balances_2"},
		{"function", "réservé", "SELECT reserve(1)", "SELECT reserve"},
		{"view", "余额", "FROM 余额", "1 + 2"},
		{"view", "a (b)|.*", "FROM `a (b)|.*`", "FROM c"},
		{"function", long, "SELECT `" + long + "`(1)", "SELECT a-b"},
	} {
		row := code{kind: c.kind, name: c.name}.row(lockingPrefix, false)
		pattern := regexp.MustCompile("(?i)" + strings.ReplaceAll(strings.TrimPrefix(row, lockingPrefix), "(", "`?\\("))
		if len(row) > maxRowLength || !pattern.MatchString(c.use) || pattern.MatchString(c.other) {
			t.Errorf("the row for %s is %q", c.name, row)
		}
	}
}
