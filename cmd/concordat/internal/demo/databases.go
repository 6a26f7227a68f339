package demo

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	_ "github.com/jackc/pgx/v5/stdlib" // registers the driver "pgx"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/localcluster/database"
)

// sqlStore is a database on a private server.
type sqlStore struct {
	participant string
	db          *sql.DB
	shell       string // a command that shows some bookings
	// change and record are the statements of a booking.
	change, record string
}

// startDatabases starts PostgreSQL for seats and MariaDB for payments, and returns the settings of their agents.
func (c *cluster) startDatabases(ctx context.Context) (map[string]localcluster.Database, error) {
	if err := database.Find(); err != nil {
		return nil, err // names the packages to install
	}
	postgres, err := database.StartPostgres(ctx, nil)
	if err != nil {
		return nil, err
	}
	c.closers = append(c.closers, postgres.Close)
	name, err := postgres.NewDatabase(ctx)
	if err != nil {
		return nil, err
	}
	seatsDSN := postgres.DSN(name, name)
	err = c.addDatabase("postgres", &postgres.Server, "pgx", seatsDSN, &sqlStore{
		participant: seats,
		shell:       fmt.Sprintf("PGPASSWORD=%s psql postgres://%s@%s/%s -c 'SELECT * FROM booking LIMIT 5'", postgres.Password(), name, postgres.Address(), name),
		change:      "UPDATE balance SET amount = amount + $1 WHERE name = $2 AND amount >= $3",
		record:      "INSERT INTO booking (id, details) VALUES ($1, $2)",
	})
	if err != nil {
		return nil, err
	}

	mariaDB, err := database.StartMariaDB(ctx)
	if err != nil {
		return nil, err
	}
	c.closers = append(c.closers, mariaDB.Close)
	name, err = mariaDB.NewDatabase(ctx)
	if err != nil {
		return nil, err
	}
	paymentsDSN := mariaDB.DSN(name, mariaDB.Password(), name)
	err = c.addDatabase("mariadb", &mariaDB.Server, "mysql", paymentsDSN, &sqlStore{
		participant: payments,
		shell: fmt.Sprintf("MYSQL_PWD=%s mariadb --host=127.0.0.1 --port=%d --user=%s %s -e 'SELECT * FROM booking LIMIT 5'",
			mariaDB.Password(), mariaDB.Port(), name, name),
		change: "UPDATE balance SET amount = amount + ? WHERE name = ? AND amount >= ?",
		record: "INSERT INTO booking (id, details) VALUES (?, ?)",
	})
	return map[string]localcluster.Database{seats: {Kind: "postgres", DSN: seatsDSN}, payments: {Kind: "mysql", DSN: paymentsDSN}}, err
}

// addDatabase adds a server to the processes of c and connects s to it.
func (c *cluster) addDatabase(name string, server *database.Server, driver, dsn string, s *sqlStore) (err error) {
	c.processes = append(c.processes, &process{child: server, name: name, address: server.Address()})
	c.stores[s.participant] = s
	if s.db, err = sql.Open(driver, dsn); err == nil {
		c.closers = append(c.closers, s.db.Close)
	}
	return err
}

func (s *sqlStore) load(ctx context.Context, balances map[string]int64) error {
	var rows []string
	for _, name := range slices.Sorted(maps.Keys(balances)) {
		rows = append(rows, fmt.Sprintf("('%s', %d)", name, balances[name]))
	}
	for _, statement := range []string{
		"CREATE TABLE balance (name VARCHAR(64) PRIMARY KEY, amount BIGINT NOT NULL)",
		"CREATE TABLE booking (id VARCHAR(64) PRIMARY KEY, details VARCHAR(64) NOT NULL)",
		"INSERT INTO balance VALUES " + strings.Join(rows, ", "),
	} {
		if _, err := s.db.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// branch returns statements that abort the booking unless each affects exactly one row.
func (s *sqlStore) branch(b booking) []byte {
	name, amount := b.change(s.participant)
	payload, _ := json.Marshal(map[string]any{"statements": []any{ // cannot fail
		map[string]any{"sql": s.change, "args": []any{amount, name, -amount}, "rows": 1},
		map[string]any{"sql": s.record, "args": []any{b.id, b.details()}, "rows": 1},
	}})
	return bytes.ReplaceAll(payload, []byte(`\u003e`), []byte(">")) // --keep prints the payload
}

func (s *sqlStore) read(ctx context.Context, ids []string) (*contents, error) {
	query := "SELECT id, details FROM booking"
	if ids != nil {
		query += " WHERE id IN ('" + strings.Join(ids, "', '") + "')" // bookingID has made the ids
	}
	balances, err := readTable[int64](ctx, s.db, "SELECT name, amount FROM balance")
	if err != nil {
		return nil, err
	}
	bookings, err := readTable[string](ctx, s.db, query)
	return &contents{balances, bookings}, err
}

// readTable returns the rows of a two-column query as a map.
func readTable[V any](ctx context.Context, db *sql.DB, query string) (map[string]V, error) {
	rows, err := db.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	table := map[string]V{}
	for rows.Next() {
		var name string
		var value V
		if err := rows.Scan(&name, &value); err != nil {
			return nil, err
		}
		table[name] = value
	}
	return table, rows.Err()
}
