package sqldb

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A driver can scan into the application's destination itself. pgx uses this for arrays, JSON and
// ranges, which database/sql cannot convert from a driver.Value.
//
// database/sql asks for one column at a time, but the real rows can only be scanned as a whole. Asking them for each
// column would take time quadratic in the number of columns. The wrapper therefore reads each row once as
// driver.Values, which serve the standard destinations, and scans it again for each of the other destinations.

// NextRow reads the next row into r.current.
func (r *rows) NextRow() error {
	if columns := len(r.Columns()); len(r.current) != columns {
		r.current = make([]driver.Value, columns)
	}
	return r.Next(r.current)
}

// ScanColumn copies a column of the current row to dest.
func (r *rows) ScanColumn(scan driver.ScanContext, index int, dest any) error {
	if isStandardDestination(dest) {
		return sql.ConvertAssign(scan, dest, r.current[index])
	}
	if isLive, err := r.scanLive(index, dest); isLive {
		return err
	}

	if err := sql.ConvertAssign(scan, dest, r.current[index]); err != nil {
		return wire.Errorf("buffered-rows", "concordat: these rows were buffered to free the connection for another statement, so the "+
			"driver can no longer convert them; read all rows before the next statement, or scan into a sql.Scanner: %w", err)
	}
	return nil
}

// scanLive lets the driver scan one column of the current row. It returns false if the rows have been buffered.
func (r *rows) scanLive(index int, dest any) (isLive bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.live == nil {
		return false, nil
	}

	for i := range r.into {
		r.into[i] = ignoredColumn{}
	}
	r.into[index] = dest

	// Remove the column's index and name from the error, because database/sql adds them again.
	err = r.live.Scan(r.into...)
	return true, cmp.Or(errors.Unwrap(err), err)
}

type ignoredColumn struct{}

func (ignoredColumn) Scan(any) error { return nil }

// isStandardDestination reports whether [sql.Rows.Scan] itself defines the conversion to dest. That is so for a
// sql.Scanner, for a pointer to a basic type, and for a pointer to either of them, which accepts NULL.
func isStandardDestination(dest any) bool {
	switch dest.(type) {
	case *string, *[]byte, *sql.RawBytes, *bool, *time.Time, *any, *float32, *float64, sql.Scanner,
		*int, *int8, *int16, *int32, *int64, *uint, *uint8, *uint16, *uint32, *uint64:
		return true
	}

	t := reflect.TypeOf(dest)
	acceptsNull := t != nil && t.Kind() == reflect.Pointer && t.Name() == "" && t.Elem().Kind() == reflect.Pointer
	return acceptsNull && isStandardDestination(reflect.Zero(t.Elem()).Interface())
}
