package workload

import (
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// A key-value store has keys with these prefixes in place of the tables.
const (
	accountPrefix = "account/"
	ledgerPrefix  = "ledger/"
)

// AccountKey returns the key of an account in a key-value store.
func AccountKey(account int) string { return fmt.Sprint(accountPrefix, account) }

// Contents is the committed data of a participant.
type Contents struct {
	Ledger   map[int]bool // the numbers of its transfers
	Balances map[int]int  // by account
}

// ReadDatabase returns the contents of a database. Its two queries agree only while nothing commits.
func ReadDatabase(t testing.TB, db *sql.DB) Contents {
	t.Helper()
	return Contents{Ledger: ReadLedger(t, db), Balances: readPairs(t, db, "SELECT id, balance FROM account")}
}

// ReadLedger returns the numbers of the transfers in a database.
func ReadLedger(t testing.TB, db *sql.DB) map[int]bool {
	t.Helper()
	ledger := map[int]bool{}
	for number := range readPairs(t, db, "SELECT transfer, 0 FROM ledger") {
		ledger[number] = true
	}
	return ledger
}

func readPairs(t testing.TB, db *sql.DB, query string) map[int]int {
	t.Helper()
	rows, err := db.QueryContext(t.Context(), query)
	if err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	defer rows.Close()

	pairs := map[int]int{}
	for err == nil && rows.Next() {
		var key, value int
		err = rows.Scan(&key, &value)
		pairs[key] = value
	}
	if err := errors.Join(err, rows.Err()); err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	return pairs
}

// ParseStore returns the contents of a key-value store that has these keys and values.
func ParseStore(t testing.TB, values map[string]string) Contents {
	t.Helper()
	parse := func(text string) int {
		n, err := strconv.Atoi(text)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}

	c := Contents{Ledger: map[int]bool{}, Balances: map[int]int{}}
	for key, value := range values {
		if number, ok := strings.CutPrefix(key, ledgerPrefix); ok {
			c.Ledger[parse(number)] = true
		}
		if account, ok := strings.CutPrefix(key, accountPrefix); ok {
			c.Balances[parse(account)] = parse(value)
		}
	}
	return c
}

// ContinueFrom prepares the load for participants that earlier tests have changed. The audit then checks only the
// changes since these contents.
func (l *Load) ContinueFrom(before map[string]Contents) {
	l.before = before
	for _, contents := range before {
		for number := range contents.Ledger {
			l.numbers.Store(max(l.numbers.Load(), int64(number)))
		}
	}
}

// Audit compares the participants' contents with each other, and with what the application was told. Read them when
// the load has stopped and no branch is prepared. A transfer whose outcome is unknown must be in all or in none.
func (l *Load) Audit(found map[string]Contents) error {
	_, err := l.AuditLoss(found, "")
	return err
}

// AuditLoss is Audit for a test in which one participant may have lost commits. It returns the recorded transfers that
// this participant lacks, by their ids. The last participant is the reference, so it must not be that one.
func (l *Load) AuditLoss(found map[string]Contents, mayLose string) (lost map[string]Request, _ error) {
	var problems []error
	report := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	reference := l.Participants[len(l.Participants)-1]
	applied := found[reference].Ledger

	lost = map[string]Request{}
	for _, r := range l.Matching(func(r Request) bool { return r.Kind == Interactive || r.Kind == Submitted }) {
		committed := r.Err == nil
		failed := r.Err != nil && !errors.Is(r.Err, concordat.ErrUnknownOutcome)
		switch {
		case committed && !applied[r.Number]:
			report("%s lacks the %v", reference, r)
		case failed && applied[r.Number]:
			report("%s has the %v", reference, r)
		case mayLose != "" && applied[r.Number] && !found[mayLose].Ledger[r.Number]:
			lost[r.ID] = r
		}
	}

	for _, participant := range l.Participants {
		for _, number := range l.onlyIn(participant, reference, found) {
			report("%s has transfer %d, and %s lacks it", participant, number, reference)
		}
		if participant != mayLose {
			for _, number := range l.onlyIn(reference, participant, found) {
				report("%s has transfer %d, and %s lacks it", reference, number, participant)
			}
		}
		problems = append(problems, l.checkBalances(participant, found[participant]))
	}
	return lost, errors.Join(problems...)
}

// onlyIn returns the new transfers that one participant has, and the other lacks.
func (l *Load) onlyIn(one, other string, found map[string]Contents) (numbers []int) {
	for number := range found[one].Ledger {
		if !l.before[one].Ledger[number] && !found[other].Ledger[number] {
			numbers = append(numbers, number)
		}
	}
	return numbers
}

// checkBalances returns an error unless each account has changed by exactly the new transfers in the ledger.
func (l *Load) checkBalances(participant string, found Contents) (err error) {
	before := l.before[participant]
	want := map[int]int{}
	for number := range found.Ledger {
		if !before.Ledger[number] {
			want[l.account(number)] += l.amount(participant)
		}
	}

	for account := range l.Accounts {
		if got := found.Balances[account] - before.Balances[account]; got != want[account] {
			err = errors.Join(err, fmt.Errorf("account %d in %s has changed by %d, but by %d according to the ledger", account, participant, got, want[account]))
		}
	}
	return err
}
