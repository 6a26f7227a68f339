package branch

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"testing"
)

// These types mimic the errors of bun's pgdriver and lib/pq 1.10.0.
type (
	bunError   struct{ error }
	oldPQError struct{ error }
)

func (bunError) Field(name byte) string { return map[byte]string{'C': "55P03"}[name] }
func (oldPQError) Get(name byte) string { return map[byte]string{'C': "YC001"}[name] }

// pgxError mimics an error of pgx with this SQLSTATE.
type pgxError string

func (e pgxError) Error() string    { return "ERROR" }
func (e pgxError) SQLState() string { return string(e) }

func TestInvalidSQL(t *testing.T) {
	var shared struct {
		SQL []struct {
			Name, State string
			Number      int
			Invalid     bool
		}
	}
	text, err := os.ReadFile("../../../testdata/reports.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(text, &shared); err != nil || len(shared.SQL) == 0 {
		t.Fatalf("no cases: %v", err)
	}

	for _, c := range shared.SQL {
		var err error = pgxError(c.State)
		if c.Number != 0 {
			err = fmt.Errorf("%s %d (%s): %s", "Error", c.Number, c.State, c.Name)
		}
		if IsInvalidSQL(err) != c.Invalid {
			t.Errorf("%s: want invalid = %v", c.Name, c.Invalid)
		}
	}
}

func TestErrorsOfDrivers(t *testing.T) {
	for err, want := range map[error]string{
		errors.New("Error 1213 (40001): Deadlock found"):                 "failed conflict deadlock",
		errors.New("Error 1205: Lock wait timeout"):                      "failed conflict lock-timeout",
		errors.New("Error 1644 (40001): signalled"):                      "",
		errors.New("Error 1062 (23000): Error 1213"):                     "",
		errors.New("invalid connection"):                                 "",
		bunError{errors.New("canceling statement")}:                      "failed conflict lock-timeout",
		oldPQError{errors.New("second call to participant bank: merge")}: "failed second-call bank",
	} {
		var got string
		if f := (&Branch{scope: &Scope{}}).FailureOf(fmt.Errorf("traced: %w", err)); f != nil {
			got = f.Response().Value
		}
		if got != want {
			t.Errorf("%v: got %q, want %q", err, got, want)
		}
	}
}
