package myschema

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestLockingCodeFollowsCallsAndViews(t *testing.T) {
	var got []string
	for _, c := range lockingCode([]code{
		{"view", "report", "select balance from bank.balances"},
		{"view", "balances", "select bank.Reserve(1) AS balance"},
		{"function", "reserve", "BEGIN CALL lock_account; RETURN 1; END"},
		{"procedure", "lock_account", "SELECT n INTO @n FROM account FOR\nUPDATE"},
		{"function", "touch", "BEGIN UPDATE account SET n = n; RETURN 1; END"},
		{"function", "share", "RETURN (SELECT n FROM account LOCK IN SHARE MODE)"},
		{"function", "recursive", "RETURN recursive(n) + touch()"},
		{"function", "plain", "RETURN (SELECT reserve, REPLACE(name, 'a', 'b') FROM account)"},
		{"trigger", "audit", "SET @n = reserve(1)"},
	}) {
		got = append(got, c.name)
	}

	slices.Sort(got)
	if want := []string{"balances", "recursive", "report", "reserve", "share", "touch"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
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
		row := code{kind: c.kind, name: c.name}.lockingRow()
		pattern := regexp.MustCompile("(?i)" + strings.ReplaceAll(strings.TrimPrefix(row, lockingPrefix), "(", "`?\\("))
		if len(row) > maxRowLength || !pattern.MatchString(c.use) || pattern.MatchString(c.other) {
			t.Errorf("the row for %s is %q", c.name, row)
		}
	}
}
