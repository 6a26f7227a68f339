package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"text/tabwriter"
)

const (
	price = 120 // of a seat, in miles
	// Ann can pay for a seat, and Bob cannot.
	milesOfAnn, milesOfBob = 500, 100
)

// fill creates two seats and the accounts.
func (s *system) fill(ctx context.Context) error {
	schema, err := os.ReadFile(example + "/seats/schema.sql")
	if err != nil {
		return err
	}

	_, errSeats := s.seats.db.ExecContext(ctx, string(schema)+fmt.Sprintf(
		"INSERT INTO seats (flight, name, price) SELECT 'LH1', n, %d FROM generate_series(1, 2) n", price))
	_, errMiles := s.miles.db.ExecContext(ctx, fmt.Sprintf("INSERT INTO account VALUES ('ann', %d), ('bob', %d)", milesOfAnn, milesOfBob))
	return errors.Join(errSeats, errMiles)
}

// book asks trips for a flight, and expects this status. The booking has the name of its passenger.
func (s *system) book(ctx context.Context, passenger string, want int) error {
	body := fmt.Sprintf(`{"booking": "%s-%s", "flight": "LH1", "passenger": %[2]q}`, caller.Name, passenger)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.trips.url()+"/trips", strings.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	fmt.Printf("  POST /trips for %s: %s\n", passenger, response.Status)
	if response.StatusCode != want {
		message, _ := io.ReadAll(response.Body)
		return fmt.Errorf("the booking of %s: want status %d, got %s: %s", passenger, want, response.Status, message)
	}
	return nil
}

// checkDatabases prints the bookings in each database. It returns an error unless each has Ann's, and only hers.
func (s *system) checkDatabases(ctx context.Context) error {
	var problems []error
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "\n  service\twritten with\tbookings")
	for _, v := range s.services() {
		// A prepared branch would be invisible, and could still commit.
		if err := s.await(ctx, "nothing is prepared in "+v.name, func() bool { return v.hasNoPreparedBranch(ctx) }); err != nil {
			return err
		}

		var count int
		var booking string
		if err := v.db.QueryRowContext(ctx, "SELECT count(booking), COALESCE(max(booking), '') FROM "+v.table).Scan(&count, &booking); err != nil {
			return err
		}
		fmt.Fprintf(table, "  %s\t%s\t%s\n", v.name, v.stack, booking)
		if count != 1 || booking != caller.Name+"-ann" {
			problems = append(problems, fmt.Errorf("%s has %d bookings, such as %q; want only that of ann", v.name, count, booking))
		}
	}

	var miles, paidSeats int
	problems = append(problems, table.Flush(),
		s.miles.db.QueryRowContext(ctx, "SELECT sum(miles) FROM account").Scan(&miles),
		s.seats.db.QueryRowContext(ctx, "SELECT count(*) FROM seats WHERE paid").Scan(&paidSeats))
	if spent := milesOfAnn + milesOfBob - miles; spent != price || paidSeats != 1 {
		problems = append(problems, fmt.Errorf("%d miles were paid for %d seats, want %d for one", spent, paidSeats, price))
	}
	return errors.Join(problems...)
}

func (v *service) hasNoPreparedBranch(ctx context.Context) bool {
	rows, err := v.db.QueryContext(ctx, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
	if err != nil {
		return false
	}
	defer rows.Close()
	return !rows.Next() && rows.Err() == nil
}
