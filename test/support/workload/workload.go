// Package workload moves money between participants through the Go library, and audits the result. It is not public:
// its API may change in any release. It is a module of its own, because the program does not depend on that library.
//
// Each transfer has a number, which determines all that it writes: a row in the ledger of every participant, and a
// change of the same account in each. The audit can therefore compute the balances from a ledger, and needs no answer
// from Concordat.
package workload

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The kinds of transfers. They are also the names of the transactions.
const (
	Interactive = "interactive" // the application runs the statements on its own connections
	Submitted   = "submitted"   // it sends them as SQL payloads
)

// Load makes transfers and remembers them. Set the exported fields before the first transfer.
type Load struct {
	Client *concordat.Client
	// Participants take part in every transfer. The first pays 1 to each of the others.
	Participants []string
	// Store names the participant that is a key-value store, if there is one. The others are databases with the Tables.
	Store string
	// Accounts is the number of accounts that the transfers use in turn. With few, they wait for each other's locks.
	Accounts int

	numbers atomic.Int64
	before  map[string]Contents // see ContinueFrom

	mu       sync.Mutex
	requests []Request // in the order of their ends
}

// Request is a request that has ended.
type Request struct {
	Kind         string
	Number       int    // in the ledgers
	ID           string // in the cluster
	Begun, Ended time.Time
	Err          error // nil if it has committed
}

func (r Request) String() string {
	return fmt.Sprintf("%s transfer %d (%s, error: %v)", r.Kind, r.Number, r.ID, r.Err)
}

// Tables returns the statements that create the tables of a database, with empty accounts that are numbered from 0.
func Tables(accounts int) []string {
	var rows []string
	for id := range accounts {
		rows = append(rows, fmt.Sprintf("(%d, 0)", id))
	}
	return []string{
		"CREATE TABLE ledger (transfer bigint PRIMARY KEY)",
		"CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL)",
		"INSERT INTO account VALUES " + strings.Join(rows, ", "),
	}
}

// NextNumber returns a number that no transfer has used.
func (l *Load) NextNumber() int { return int(l.numbers.Add(1)) }

// account returns the account of a transfer. A test may fill the ledgers with negative numbers, which all use the first.
func (l *Load) account(number int) int { return max(number, 0) % l.Accounts }

// amount returns what every transfer adds to the account in a participant.
func (l *Load) amount(participant string) int {
	if participant == l.Participants[0] {
		return -(len(l.Participants) - 1)
	}
	return 1
}

// Statements returns a database's part of a transfer. Each statement affects one row.
func (l *Load) Statements(participant string, number int) []string {
	return []string{
		fmt.Sprintf("UPDATE account SET balance = balance + %d WHERE id = %d", l.amount(participant), l.account(number)),
		fmt.Sprintf("INSERT INTO ledger (transfer) VALUES (%d)", number),
	}
}

// Branch returns a participant's part of a transfer as a payload.
func (l *Load) Branch(participant string, number int) concordat.Branch {
	if participant != l.Store {
		return SQLBranch(participant, l.Statements(participant, number)...)
	}

	return concordat.Branch{Participant: participant, Payload: map[string]any{"ops": []map[string]any{
		{"op": "add", "key": AccountKey(l.account(number)), "delta": l.amount(participant)},
		{"op": "put", "key": fmt.Sprint(ledgerPrefix, number), "value": 1},
	}}}
}

// SQLBranch returns a payload that runs the statements.
func SQLBranch(participant string, statements ...string) concordat.Branch {
	var list []map[string]string
	for _, statement := range statements {
		list = append(list, map[string]string{"sql": statement})
	}
	return concordat.Branch{Participant: participant, Payload: map[string]any{"statements": list}}
}

// Transfer makes one transfer and records it. An interactive one needs a wrapped pool for each database.
func (l *Load) Transfer(ctx context.Context, kind string, number int, pools map[string]*sql.DB, options ...concordat.Option) Request {
	r := Request{Kind: kind, Number: number, Begun: time.Now()}
	options = append([]concordat.Option{concordat.WithName(kind), concordat.WithMaxRetries(math.MaxInt)}, options...)

	var result concordat.Result
	if kind == Interactive {
		result, r.Err = l.Client.Transaction(ctx, func(ctx context.Context) error { return l.write(ctx, number, pools) }, options...)
	} else {
		var branches []concordat.Branch
		for _, participant := range l.Participants {
			branches = append(branches, l.Branch(participant, number))
		}
		result, r.Err = l.Client.Submit(ctx, branches, options...)
	}

	r.ID = result.ID
	r = l.Record(r)

	if e, ok := errors.AsType[*concordat.Error](r.Err); ok && e.Reason == "NO_LEADER" {
		time.Sleep(50 * time.Millisecond) // paces: transactions fail at once in an outage, so a client would spin
	}
	return r
}

// write does the work of an interactive transfer.
func (l *Load) write(ctx context.Context, number int, pools map[string]*sql.DB) error {
	for _, participant := range l.Participants {
		if participant == l.Store {
			if err := concordat.AddBranch(ctx, l.Branch(participant, number)); err != nil {
				return err
			}
			continue
		}

		for _, statement := range l.Statements(participant, number) {
			if _, err := pools[participant].ExecContext(ctx, statement); err != nil {
				return err
			}
		}
	}
	return nil
}

// Record remembers a request that ends now. A test calls it for the requests that it makes itself. The audit ignores
// those that are not of a transfer's kind.
func (l *Load) Record(r Request) Request {
	l.mu.Lock()
	defer l.mu.Unlock()
	r.Ended = time.Now()
	l.requests = append(l.requests, r)
	return r
}

// Matching returns the requests that have ended and match.
func (l *Load) Matching(match func(Request) bool) []Request {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.requests), func(r Request) bool { return !match(r) })
}

// AwaitCommits waits until a few new transfers of each kind have committed.
func (l *Load) AwaitCommits(t testing.TB, kinds ...string) {
	t.Helper()
	const few = 3
	now := time.Now()
	for _, kind := range kinds {
		eventually.NoError(t, func() error {
			if len(l.Matching(func(r Request) bool { return r.Kind == kind && r.Begun.After(now) && r.Err == nil })) >= few {
				return nil
			}
			failed := l.Matching(func(r Request) bool { return r.Kind == kind && r.Err != nil })
			return fmt.Errorf("%s transfers do not commit; the last failures: %v", kind, failed[max(0, len(failed)-3):])
		})
	}
}

// Repeat calls each client in a loop of its own, with a pause between the calls. stop waits for the running calls.
func Repeat(ctx context.Context, pause time.Duration, clients ...func()) (stop func()) {
	running, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	for _, client := range clients {
		all.Go(func() {
			for ; running.Err() == nil; time.Sleep(pause) {
				client()
			}
		})
	}

	return func() {
		cancel()
		all.Wait()
	}
}
