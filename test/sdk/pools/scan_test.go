package pools

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

type (
	colour string
	point  struct{ X, Y int }
)

// observeScans scans each of several types of column into each of several types of destination. The driver pgx
// accepts many more of these pairs than database/sql does. each is called before a row is scanned.
func observeScans(ctx context.Context, t *testing.T, db *sql.DB, driver string, each func()) string {
	columns := []string{"NULL", "7", "1.50", "'red'", `'{"X": 1}'`}
	if driver != "mysql" {
		columns = append(columns, "ARRAY[1, 2]", `'{"X": 1}'::jsonb`, "int4range(1, 5)", "'1 hour'::interval", "'10.0.0.0/8'::cidr",
			`'\x00ff'::bytea`, "md5('a')::uuid", "'2020-01-02'::timestamp")
	}
	forAll := []any{
		0, "", 0.0, false, []byte{}, sql.RawBytes{}, time.Time{}, sql.NullString{}, new(int), new(sql.NullInt64), colour(""), new(colour),
		time.Duration(0), json.RawMessage{}, new([]int), pgtype.Text{},
	}
	// Whether pgx accepts NULL for these depends on the order in which it iterates over a map.
	forValues := []any{[]int{}, [16]byte{}, point{}, map[string]any{}, netip.Prefix{}, pgtype.Range[pgtype.Int4]{}, pgtype.FlatArray[byte]{}}

	var seen strings.Builder
	for _, column := range columns {
		destinations := forAll
		if column != "NULL" {
			destinations = slices.Concat(forAll, forValues)
		}

		// Each destination gets a row. The columns around the one under test show which column an error names.
		query := "SELECT 1 AS a, " + column + " AS b, 3 AS c FROM (SELECT 1" + strings.Repeat(" UNION ALL SELECT 1", len(destinations)-1) + ") n"
		rows, err := db.QueryContext(ctx, query)
		must(t, err)
		for i := 0; rows.Next(); i++ {
			each()
			var before, after int
			dest := reflect.New(reflect.TypeOf(destinations[i]))
			err := rows.Scan(&before, dest.Interface(), &after)
			value, _ := json.Marshal(dest.Interface())
			fmt.Fprintf(&seen, "%s into %s: %d %q %d %v\n", column, dest.Type(), before, value, after, err)
		}
		must(t, rows.Err())
	}
	return seen.String()
}

func testScans(t *testing.T, d *harness.Database, driver string, run runner) {
	ctx := cluster.Within(t, cluster.Patience)
	inner, wrapped := open(t, driver, d.DSN)
	want := observeScans(ctx, t, inner, driver, func() {})
	same(t, "outside a run", observeScans(ctx, t, wrapped, driver, func() {}), want)

	must(t, run(t, func(ctx context.Context) {
		same(t, "in a run", observeScans(ctx, t, wrapped, driver, func() {}), want)

		// The driver cannot scan a buffered row. A scan that works without the wrapper must give the same value, or say so.
		buffered := observeScans(ctx, t, wrapped, driver, func() { must(t, wrapped.QueryRowContext(ctx, "SELECT 1").Scan(new(int))) })
		wanted := strings.Split(want, "\n")
		for i, line := range strings.Split(buffered, "\n") {
			if works := strings.HasSuffix(wanted[i], "<nil>"); works && !strings.Contains(line, "these rows were buffered") {
				same(t, "in a run, buffered", line, wanted[i])
			}
		}

		// The error's advice works.
		if driver == "pgx" {
			rows, err := wrapped.QueryContext(ctx, "SELECT ARRAY[1, 2]")
			must(t, err)
			defer rows.Close()
			must(t, wrapped.QueryRowContext(ctx, "SELECT 1").Scan(new(int)))

			var numbers []int
			rows.Next()
			must(t, rows.Scan(pgtype.NewMap().SQLScanner(&numbers)))
			same(t, "a sql.Scanner", fmt.Sprint(numbers), "[1 2]")
		}
	}))
}
