// Package checksum reads every row of a database's tables and reduces each table to a few numbers, so that two readings
// can be compared in memory that does not grow with the rows.
//
// The rows are hashed here rather than in SQL. The servers have no hash function in common, and joining a row's values
// into one string loses differences: MySQL rounds a FLOAT, and returns NULL for a string beyond max_allowed_packet.
package checksum

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
)

// waitLimit bounds connecting, and the wait for the lock of a table.
const waitLimit = 10 * time.Second

// progressRows is the number of rows between two calls of Options.Progress.
const progressRows = 1000

// seed makes checksums comparable within this process, and only there.
var seed = maphash.MakeSeed()

// Table is one reading of a table. Its checksums are sums of hashes, so the order of the rows does not matter.
type Table struct {
	Schema, Name string // Schema is empty in MariaDB and MySQL
	// NontransactionalEngine is the storage engine, if that cannot roll back.
	NontransactionalEngine string
	Columns                []string
	Rows                   uint64

	query      string // selects Columns of all rows
	rowSum     uint64
	columnSums []uint64
}

// String returns the name, with the schema unless that is public.
func (t *Table) String() string {
	if t.Schema == "" || t.Schema == "public" {
		return t.Name
	}
	return t.Schema + "." + t.Name
}

// SameRows reports whether two readings have the same rows.
func (t *Table) SameRows(other *Table) bool { return t.Rows == other.Rows && t.rowSum == other.rowSum }

// ChangedColumns returns the columns whose values differ from another reading with the same Columns. It misses a
// column whose values have only moved between rows, which SameRows does notice.
func (t *Table) ChangedColumns(other *Table) (names []string) {
	for i, name := range t.Columns {
		if t.columnSums[i] != other.columnSums[i] {
			names = append(names, name)
		}
	}
	return names
}

// add adds a row, in which nil is NULL.
func (t *Table) add(row [][]byte) {
	var rowHash uint64
	for i, value := range row {
		var hash uint64
		if value != nil {
			hash = maphash.Bytes(seed, value)
		}
		t.columnSums[i] += hash
		rowHash = maphash.Comparable(seed, [2]uint64{rowHash, hash})
	}
	t.rowSum += rowHash
	t.Rows++
}

// session is a connection to one kind of server.
type session interface {
	// list returns the application's tables, sorted by name. It fails rather than omit one.
	list(ctx context.Context) ([]*Table, error)
	// snapshot is like list, but later scans see the transactional tables as they are now. It omits the tables that skip
	// selects. It locks the others against DDL, because a snapshot does not hide the effects of TRUNCATE or ALTER TABLE.
	snapshot(ctx context.Context, skip func(*Table) bool) ([]*Table, error)
	// scan calls each with every row of a query. The row is valid only during that call.
	scan(ctx context.Context, query string, each func(row [][]byte)) error
	close()
}

// errDenied marks a table that PostgreSQL hides in whole or in part. The session is still usable.
var errDenied = errors.New("cannot read all rows")

// Options control Read and TakeSnapshot. Both functions are required.
type Options struct {
	// Skip selects the tables not to read.
	Skip func(*Table) bool
	// Progress is called at the start of each table and now and then within it, with the table's position (from 1) among the total.
	Progress func(t *Table, position, total int)
}

// Read reads the committed rows of all tables but Concordat's own. It fails unless it can see every row.
func Read(ctx context.Context, db devdb.Database, options Options) ([]*Table, error) {
	s, err := connect(ctx, db)
	if err != nil {
		return nil, err
	}
	defer s.close()

	tables, err := s.list(ctx)
	if err != nil {
		return nil, err
	}
	tables = slices.DeleteFunc(tables, options.Skip)
	return tables, readRows(ctx, s, tables, options)
}

// Snapshot is the state of a database at one moment, which can be read later. It blocks DDL until Close, but no writes.
type Snapshot struct {
	session        session
	options        Options
	tables, unread []*Table
}

// TakeSnapshot captures the state that Read would see now. It reads only the nontransactional tables, which keep no
// old versions of their rows, so its duration does not depend on the size of the others.
func TakeSnapshot(ctx context.Context, db devdb.Database, options Options) (*Snapshot, error) {
	s, err := connect(ctx, db)
	if err != nil {
		return nil, err
	}
	tables, err := s.snapshot(ctx, options.Skip)
	if err != nil {
		s.close()
		return nil, err
	}

	var transactional, nontransactional []*Table
	for _, t := range tables {
		if t.NontransactionalEngine == "" {
			transactional = append(transactional, t)
		} else {
			nontransactional = append(nontransactional, t)
		}
	}
	if err := readRows(ctx, s, nontransactional, options); err != nil {
		s.close()
		return nil, err
	}
	return &Snapshot{session: s, options: options, tables: tables, unread: transactional}, nil
}

// Read returns the tables as they were when the snapshot was taken. Call it at most once.
func (s *Snapshot) Read(ctx context.Context) ([]*Table, error) {
	return s.tables, readRows(ctx, s.session, s.unread, s.options)
}

// Close releases the snapshot's connection and locks.
func (s *Snapshot) Close() { s.session.close() }

func connect(ctx context.Context, db devdb.Database) (session, error) {
	if db.MySQL != "" {
		return connectMySQL(ctx, db)
	}
	return connectPostgres(ctx, db)
}

// readRows computes the checksums of tables.
func readRows(ctx context.Context, s session, tables []*Table, options Options) error {
	var denied []error
	for i, t := range tables {
		options.Progress(t, i+1, len(tables))
		t.columnSums = make([]uint64, len(t.Columns))
		err := s.scan(ctx, t.query, func(row [][]byte) {
			t.add(row)
			if t.Rows%progressRows == 0 {
				options.Progress(t, i+1, len(tables))
			}
		})

		switch {
		case errors.Is(err, errDenied):
			denied = append(denied, fmt.Errorf("- %s: %w", t, err))
		case err != nil:
			return fmt.Errorf("read table %s: %w", t, err)
		}
	}

	if len(denied) > 0 {
		return fmt.Errorf("the database user cannot read all the data. Restart 'concordat dev' with the DSN of a superuser, "+
			"or of a role with BYPASSRLS and pg_read_all_data. Alternatively, exclude these tables from the check with --ignore.\n%w", errors.Join(denied...))
	}
	return nil
}
