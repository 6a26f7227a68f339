package concordatpgx

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// These tests cover what is refused before a connection is opened. test/sdk/pools uses real databases.

func newPool(t *testing.T, configure func(*pgxpool.Config)) *pgxpool.Pool {
	config, err := pgxpool.ParseConfig("postgres://127.0.0.1:2/unused")
	if err != nil {
		t.Fatal(err)
	}
	configure(config)

	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)
	return pool
}

func errorOf[T any](_ T, err error) error { return err }

func TestEveryMethodOfAStrictPoolRefusesALostContext(t *testing.T) {
	pool := Wrap(newPool(t, func(*pgxpool.Config) {}))
	lost := context.Background()
	for method, err := range map[string]error{
		"Exec":      errorOf(pool.Exec(lost, "UPDATE a")),
		"Query":     errorOf(pool.Query(lost, "UPDATE a")),
		"QueryRow":  pool.QueryRow(lost, "UPDATE a").Scan(),
		"SendBatch": pool.SendBatch(lost, &pgx.Batch{}).Close(),
		"CopyFrom":  errorOf(pool.CopyFrom(lost, pgx.Identifier{"a"}, nil, pgx.CopyFromRows(nil))),
		"Begin":     errorOf(pool.Begin(lost)),
		"Acquire":   errorOf(pool.Acquire(lost)),
	} {
		if !errors.Is(err, concordat.ErrNoTransaction) {
			t.Errorf("%s: got %v", method, err)
		}
	}
}

func TestTransactionInARunCannotHaveItsOwnSQL(t *testing.T) {
	pool := Wrap(newPool(t, func(*pgxpool.Config) {}))
	client := concordat.NewTestClient(concordat.TestConfig{})
	for _, options := range []pgx.TxOptions{{BeginQuery: "BEGIN READ ONLY"}, {CommitQuery: "COMMIT AND CHAIN"}} {
		_, err := client.Transaction(context.Background(), func(ctx context.Context) error { return errorOf(pool.BeginTx(ctx, options)) })
		if !strings.Contains(fmt.Sprint(err), "is a savepoint") {
			t.Errorf("%+v: got %v", options, err)
		}
	}
}

func TestWrapRefusesWhatCouldReachTheWrongDatabase(t *testing.T) {
	hooked := newPool(t, func(config *pgxpool.Config) {
		config.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) { return true, nil }
	})
	for want, wrap := range map[string]func(){
		"TenantFrom":  func() { Wrap(hooked) },
		"participant": func() { Wrap(newPool(t, func(*pgxpool.Config) {}), concordat.WithParticipant("o'rders")) },
	} {
		func() {
			defer func() {
				if got := fmt.Sprint(recover()); !strings.Contains(got, want) {
					t.Errorf("got the panic %q, want one with %q", got, want)
				}
			}()
			wrap()
		}()
	}
}
