package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"slices"
	"text/tabwriter"
)

// audit is what the clients were told, and what the databases hold.
type audit struct {
	outcomes  map[string]outcome
	databases []contents
	spent     int // miles that have left the accounts
	unpaid    int // seats that the first call to seats has reserved, without the second
}

// contents is what one database holds.
type contents struct {
	service, stack string
	bookings       []string
	prepared       int
}

// audit waits until no branch is prepared, and reads the databases.
func (s *system) audit(ctx context.Context, outcomes map[string]outcome) (a audit, err error) {
	a.outcomes = outcomes
	for _, v := range s.services() {
		query := "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
		if v.database.Kind == "mysql" {
			query = "XA RECOVER"
		}
		var prepared []string
		waited := s.await(ctx, "nothing is prepared", func() bool {
			prepared, err = firstColumn(ctx, v.db, query)
			return err != nil || len(prepared) == 0
		})
		if errors.Is(waited, context.DeadlineExceeded) {
			waited = nil // the report shows what is left
		}
		bookings, unread := firstColumn(ctx, v.db, "SELECT booking FROM "+v.table+" WHERE booking IS NOT NULL")
		if err = errors.Join(err, waited, unread); err != nil {
			return a, err
		}
		a.databases = append(a.databases, contents{v.name, v.stack, bookings, len(prepared)})
	}
	if err := s.seats.db.QueryRowContext(ctx, "SELECT count(*) FROM seats WHERE booking IS NOT NULL AND NOT paid").Scan(&a.unpaid); err != nil {
		return a, err
	}
	err = s.miles.db.QueryRowContext(ctx, "SELECT $1 - sum(miles) FROM account", (passengers-1)*initialMiles).Scan(&a.spent)
	return a, err
}

func firstColumn(ctx context.Context, db *sql.DB, query string) (values []string, err error) {
	rows, err := db.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return nil, err
	}
	for rows.Next() {
		var value string
		if err := rows.Scan(append([]any{&value}, slices.Repeat([]any{new(any)}, len(columns)-1)...)...); err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, rows.Err()
}

// report prints the audit. It returns an error unless every database has exactly the bookings that were confirmed.
func (a audit) report(out io.Writer) error {
	var problems []error
	confirmed := count(a.outcomes, booked)
	fmt.Fprintf(out, "\nAudit. The clients were told: %d booked, %d declined for lack of miles, %d failed.\n",
		confirmed, count(a.outcomes, declined), count(a.outcomes, failed))
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "  service\twritten with\tbookings\tmissing\textra\tprepared")
	for _, d := range a.databases {
		missing, extra := a.compare(d.bookings)
		fmt.Fprintf(table, "  %s\t%s\t%d\t%d\t%d\t%d\n", d.service, d.stack, len(d.bookings), len(missing), len(extra), d.prepared)
		if len(missing)+len(extra)+d.prepared > 0 {
			problems = append(problems, fmt.Errorf("%s: missing %v, extra %v, %d prepared", d.service, missing, extra, d.prepared))
		}
	}
	problems = append(problems, table.Flush())
	fmt.Fprintf(out, "The accounts have paid %d miles for %d seats at %d.\n", a.spent, confirmed, price)
	if a.spent != confirmed*price {
		problems = append(problems, fmt.Errorf("the accounts have paid %d miles, want %d", a.spent, confirmed*price))
	}
	if a.unpaid > 0 {
		problems = append(problems, fmt.Errorf("%d seats are reserved but not confirmed", a.unpaid))
	}
	if count(a.outcomes, declined) == 0 {
		problems = append(problems, errors.New("no booking was declined, although one passenger has no miles"))
	}
	if err := errors.Join(problems...); err != nil {
		return err
	}
	_, err := fmt.Fprintln(out, "Every booking is in all four databases or in none, as its client was told. Nothing is left prepared.")
	return err
}

// compare returns the confirmed bookings that a database lacks, and its rows that are not confirmed or are duplicates.
func (a audit) compare(bookings []string) (missing, extra []string) {
	seen := map[string]bool{}
	for _, id := range bookings {
		if a.outcomes[id] != booked || seen[id] {
			extra = append(extra, id)
		}
		seen[id] = true
	}
	for id, o := range a.outcomes {
		if o == booked && !seen[id] {
			missing = append(missing, id)
		}
	}
	return missing, extra
}
