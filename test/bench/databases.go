package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/dbserver"
)

const (
	sessions = 64   // of the loop by hand in each database
	accounts = 4096 // used in turn, so that no transaction waits for a row
)

// work is the statement of a transfer in each of the two databases.
var work = [2]string{"UPDATE acct SET balance = balance - 1 WHERE id = ", "UPDATE acct SET balance = balance + 1 WHERE id = "}

func postgresCost(ctx context.Context, b *bench) error { return b.measureDatabases(ctx, startPostgres) }
func mariaDBCost(ctx context.Context, b *bench) error  { return b.measureDatabases(ctx, startMariaDB) }

// measureDatabases measures a transfer between two databases of one server, with each system in turn.
func (b *bench) measureDatabases(ctx context.Context, start func(context.Context, *testbed) ([]*system, error)) error {
	s, err := b.newTestbed("databases")
	if err != nil {
		return err
	}
	defer b.closeTestbed(s)
	systems, err := start(ctx, s)
	if err != nil {
		return err
	}
	for _, system := range systems { // connections open, and heaps grow to their working size
		l := startLoad(ctx, system, sessions, 0)
		sleep(ctx, 3*b.duration)
		l.stop()
		if err := errors.Join(l.err, system.drain(ctx)); err != nil {
			return fmt.Errorf("%s, just after its start: %w", system.name, err)
		}
	}
	for range b.rounds {
		for _, n := range b.callers {
			for _, system := range systems {
				if n > sessions {
					continue
				}
				if err := b.measure(ctx, system, clients(n), n, 0); err != nil {
					return err
				}
			}
		}
		slices.Reverse(systems)
	}
	return nil
}

// session executes statements on one connection, in one round trip.
type session func(ctx context.Context, statements string) error

// server is a running database server and its SQL dialect.
type server struct {
	name, agent     string // in the report; the command of its agent
	parameter       string // the placeholder of an argument
	prepare, commit string // formats that take a transaction's name; prepare also takes its statement
	processes       func() []int
	create          func(context.Context) (dsn string, err error)
	connect         func(ctx context.Context, dsn string) (session, error)
}

func (s *testbed) postgres() (*server, error) {
	p, err := dbserver.StartPostgres(map[string]string{
		"max_connections": strconv.Itoa(5 * sessions), "max_prepared_transactions": strconv.Itoa(5 * sessions), "shared_buffers": "'256MB'",
	})
	if err != nil {
		return nil, err
	}
	s.atEnd(p.Close)
	return &server{
		name: "postgres", agent: "postgres", parameter: "$1", processes: p.Processes,
		prepare: "BEGIN; %[2]s; PREPARE TRANSACTION %[1]s", commit: "COMMIT PREPARED %s",
		create: func(ctx context.Context) (string, error) {
			db, err := p.NewDatabase(ctx)
			return p.DSN(db, db), err
		},
		connect: func(ctx context.Context, dsn string) (session, error) {
			conn, err := pgx.Connect(ctx, dsn)
			if err != nil {
				return nil, err
			}
			s.atEnd(func() error { return conn.Close(context.Background()) })
			return func(ctx context.Context, statements string) error {
				_, err := conn.Exec(ctx, statements, pgx.QueryExecModeSimpleProtocol)
				return err
			}, nil
		},
	}, nil
}

func (s *testbed) mariaDB(ctx context.Context) (*server, error) {
	m, err := dbserver.StartMariaDB(ctx)
	if err != nil {
		return nil, err
	}
	s.atEnd(m.Close)
	return &server{
		name: "mariadb", agent: "mysql", parameter: "?", processes: m.Processes, create: m.Create,
		prepare: "XA START %[1]s; %[2]s; XA END %[1]s; XA PREPARE %[1]s", commit: "XA COMMIT %s",
		connect: func(ctx context.Context, dsn string) (session, error) {
			db, err := sql.Open("mysql", dsn+"?multiStatements=true")
			if err != nil {
				return nil, err
			}
			s.atEnd(db.Close)
			db.SetMaxOpenConns(1) // a prepared branch stays with its connection
			return func(ctx context.Context, statements string) error {
				_, err := db.ExecContext(ctx, statements)
				return err
			}, db.PingContext(ctx)
		},
	}, nil
}

// startPostgres returns the loop by hand, Concordat with agents, and Concordat with embedded participants.
func startPostgres(ctx context.Context, s *testbed) ([]*system, error) {
	db, err := s.postgres()
	if err != nil {
		return nil, err
	}
	c, systems, err := s.startAgents(ctx, db)
	if err != nil || s.base != "" { // another tree's nodes may not understand this tree's participants
		return systems, err
	}
	names := [2]string{"embedded-1", "embedded-2"}
	if _, err := s.serveLedgers(ctx, c, db, names); err != nil {
		return nil, err
	}
	return append(systems, c.system("concordat-postgres-embedded", c.atLeader, db.processes, db.transfer(names))), nil
}

// startMariaDB returns the loop by hand and Concordat with agents.
func startMariaDB(ctx context.Context, s *testbed) ([]*system, error) {
	db, err := s.mariaDB(ctx)
	if err != nil {
		return nil, err
	}
	_, systems, err := s.startAgents(ctx, db)
	return systems, err
}

// startAgents starts a cluster and two databases with an agent each. It returns the loop by hand and Concordat, which use
// these databases in turn.
func (s *testbed) startAgents(ctx context.Context, db *server) (*cluster, []*system, error) {
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return nil, nil, err
	}
	var dsns [2]string
	var agents []*local.Process
	names := [2]string{"ledger-1", "ledger-2"}
	free, err := freeAddresses(len(names))
	if err != nil {
		return nil, nil, err
	}
	for i, name := range names {
		if dsns[i], err = db.createLedger(ctx); err != nil {
			return nil, nil, err
		}
		p, err := s.start(name, s.binary, []string{
			"participant", db.agent, "--name", name, "--listen", free[i], "--nodes", strings.Join(c.Addresses(), ","),
		}, []string{"CONCORDAT_DSN=" + dsns[i]})
		if err != nil {
			return nil, nil, err
		}
		agents = append(agents, p)
	}
	if err := c.awaitReachable(ctx, names[:]...); err != nil {
		return nil, nil, err
	}
	byHand, err := db.byHand(ctx, dsns)
	others := func() []int { return append(db.processes(), pids(agents...)()...) }
	return c, []*system{byHand, c.system("concordat-"+db.name, c.atLeader, others, db.transfer(names))}, err
}

// serveLedgers serves two new PostgreSQL databases as participants in this process.
func (s *testbed) serveLedgers(ctx context.Context, c *cluster, db *server, names [2]string) (stores [2]*postgres.Store, err error) {
	for i, name := range names {
		dsn, err := db.createLedger(ctx)
		if err != nil {
			return stores, err
		}
		store, err := postgres.Open(ctx, postgres.Options{Name: name, DSN: dsn})
		if err != nil {
			return stores, err
		}
		stores[i] = store
		serving, stop := context.WithCancel(ctx)
		served := make(chan error)
		go func() {
			served <- participant.Serve(serving, participant.Service{
				Config: participant.Config{Name: name, ResourceManager: store}, Nodes: c.Addresses(), Listen: "127.0.0.1:0",
			})
		}()
		s.atEnd(func() error {
			defer store.Close()
			stop()
			return <-served
		})
	}
	return stores, c.awaitReachable(ctx, names[:]...)
}

// createLedger creates a database with accounts.
func (db *server) createLedger(ctx context.Context) (dsn string, err error) {
	if dsn, err = db.create(ctx); err != nil {
		return "", err
	}
	exec, err := db.connect(ctx, dsn)
	if err != nil {
		return "", err
	}
	rows := make([]string, accounts)
	for id := range rows {
		rows[id] = fmt.Sprintf("(%d, 0)", id)
	}
	return dsn, exec(ctx, "CREATE TABLE acct (id int PRIMARY KEY, balance bigint NOT NULL); INSERT INTO acct VALUES "+strings.Join(rows, ","))
}

// transfer returns the branches of a transfer between two participants.
func (db *server) transfer(names [2]string) func(int, uint64) []*pb.Branch {
	return func(_ int, number uint64) []*pb.Branch {
		return []*pb.Branch{{Participant: names[0], Payload: db.payload(0, number)}, {Participant: names[1], Payload: db.payload(1, number)}}
	}
}

// payload returns work[i] as the payload of a branch.
func (db *server) payload(i int, number uint64) []byte {
	payload, _ := json.Marshal(map[string]any{"statements": []any{ // cannot fail
		map[string]any{"sql": work[i] + db.parameter, "args": []any{number % accounts}, "rows": 1},
	}})
	return payload
}

// byHand returns a system that prepares in both databases concurrently and then commits in both, each in one round
// trip. It has no crash recovery.
func (db *server) byHand(ctx context.Context, dsns [2]string) (_ *system, err error) {
	free := make(chan [2]session, sessions)
	for range sessions {
		var pair [2]session
		for i, dsn := range dsns {
			if pair[i], err = db.connect(ctx, dsn); err != nil {
				return nil, err
			}
		}
		free <- pair
	}
	return &system{name: db.name + "-by-hand", nodes: none, others: db.processes, do: func(ctx context.Context, _ int, number uint64) error {
		pair := <-free
		defer func() { free <- pair }()
		both := func(statements func(i int) string) error {
			second := make(chan error, 1)
			go func() { second <- pair[1](ctx, statements(1)) }()
			return errors.Join(pair[0](ctx, statements(0)), <-second)
		}
		name := func(i int) string { return fmt.Sprintf("'hand-%d-%d'", number, i) } // unique in the whole server
		if err := both(func(i int) string { return fmt.Sprintf(db.prepare, name(i), fmt.Sprint(work[i], number%accounts)) }); err != nil {
			return err
		}
		return both(func(i int) string { return fmt.Sprintf(db.commit, name(i)) })
	}}, nil
}
