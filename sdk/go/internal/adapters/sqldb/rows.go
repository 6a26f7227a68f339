package sqldb

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// rows is the result of a query on a wrapped pool. It reads from the connection until another statement of the request
// needs it, and from memory after that.
type rows struct {
	mu        sync.Mutex
	live      *sql.Rows          // nil once the connection is free; it is at the last of sets
	statement *localtx.Statement // nil outside a run
	sets      []*resultSet       // the current one, and those after it that have been reached
	err       error              // after the last of sets
	into      []any
}

type resultSet struct {
	columns []string
	types   []*sql.ColumnType // read when they are needed
	rows    [][]driver.Value  // in memory
	err     error             // after the rows
}

func (r *rows) open(statement *localtx.Statement) {
	r.reach()
	if r.statement = statement; statement != nil {
		statement.Rows = r
	}
}

// reach appends the result set that live is at.
func (r *rows) reach() {
	columns, _ := r.live.Columns() // Next reports the error
	r.sets = append(r.sets, &resultSet{columns: columns})
}

// read reads the next row of live. At the end of a result set it moves to the next one, and returns false.
func (r *rows) read(row []driver.Value, seen bool) bool {
	set := r.sets[len(r.sets)-1]
	if r.live.Next() {
		if len(r.into) != len(row) {
			r.into = make([]any, len(row))
		}
		for i := range row {
			r.into[i] = (*any)(&row[i])
		}
		if set.err = r.live.Scan(r.into...); set.err == nil {
			return true
		}
	}
	if set.err = cmp.Or(set.err, r.live.Err()); set.err != nil {
		r.finish(set.err, seen)
	} else if r.live.NextResultSet() {
		r.reach()
	} else {
		r.err = r.live.Err()
		r.finish(r.err, false)
	}
	return false
}

// finish frees the connection.
func (r *rows) finish(err error, seen bool) {
	if closeErr := r.live.Close(); err == nil {
		// The context may have closed the rows, which hides the error of that.
		r.err, err, seen = closeErr, cmp.Or(closeErr, r.live.Err()), false
	}
	r.live = nil
	if r.statement != nil {
		r.statement.End(err, seen)
	}
}

func (r *rows) Buffer() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.live != nil {
		set := r.sets[len(r.sets)-1]
		if set.types == nil {
			set.types, _ = r.live.ColumnTypes()
		}
		if row := make([]driver.Value, len(set.columns)); r.read(row, false) {
			set.rows = append(set.rows, row)
		}
	}
}

func (r *rows) Next(row []driver.Value) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	set := r.sets[0]
	if len(set.rows) > 0 {
		copy(row, set.rows[0])
		set.rows = set.rows[1:]
		return nil
	}
	if r.live != nil && len(r.sets) == 1 && r.read(row, true) {
		return nil
	}
	return r.endWith(set.err)
}

// endWith returns what the application gets when there is no more to read: err, or io.EOF if that is nil.
func (r *rows) endWith(err error) error {
	if err != nil && r.statement != nil {
		r.statement.MarkSeen()
	}
	return cmp.Or(err, io.EOF)
}

func (r *rows) HasNextResultSet() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.sets) > 1 || r.live != nil || r.err != nil
}

func (r *rows) NextResultSet() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.live != nil && len(r.sets) == 1 {
		r.read(make([]driver.Value, len(r.sets[0].columns)), true)
	}
	if len(r.sets) == 1 {
		return r.endWith(cmp.Or(r.sets[0].err, r.err))
	}
	r.sets = r.sets[1:]
	return nil
}

func (r *rows) Close() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.live != nil {
		r.finish(nil, false)
	}
	return r.err
}

func (r *rows) Columns() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.sets[0].columns
}

func (r *rows) column(i int) *sql.ColumnType {
	r.mu.Lock()
	defer r.mu.Unlock()
	set := r.sets[0]
	if set.types == nil && r.live != nil && len(r.sets) == 1 {
		set.types, _ = r.live.ColumnTypes()
	}
	if set.types == nil {
		return &sql.ColumnType{}
	}
	return set.types[i]
}

func (r *rows) ColumnTypeScanType(i int) reflect.Type {
	if t := r.column(i).ScanType(); t != nil {
		return t
	}
	return reflect.TypeFor[any]()
}

func (r *rows) ColumnTypeDatabaseTypeName(i int) string { return r.column(i).DatabaseTypeName() }
func (r *rows) ColumnTypeLength(i int) (int64, bool)    { return r.column(i).Length() }
func (r *rows) ColumnTypeNullable(i int) (bool, bool)   { return r.column(i).Nullable() }

func (r *rows) ColumnTypePrecisionScale(i int) (int64, int64, bool) {
	return r.column(i).DecimalSize()
}
