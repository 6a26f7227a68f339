package branch

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// These types mimic the errors of bun's pgdriver and lib/pq 1.10.0.
type (
	bunError   struct{ error }
	oldPQError struct{ error }
)

func (bunError) Field(name byte) string { return map[byte]string{'C': "55P03"}[name] }
func (oldPQError) Get(name byte) string { return map[byte]string{'C': "YC001"}[name] }

// pgxError mimics an error of pgx.
type pgxError struct{ state, message string }

func (e pgxError) Error() string    { return "ERROR: " + e.message + " (SQLSTATE " + e.state + ")" }
func (e pgxError) SQLState() string { return e.state }

// vector is an error in the test vectors that all libraries share.
type vector struct {
	Name, State, Conflict, Message, Error     string
	Step                                      step
	Kind                                      kind
	Number                                    int
	Invalid, Disconnects, Ambiguous, Rollback bool
}

func (v vector) err() error {
	if v.Number == 0 {
		return pgxError{v.State, cmp.Or(v.Message, v.Name)}
	}
	return fmt.Errorf("%s %d (%s): %s", "Error", v.Number, v.State, cmp.Or(v.Message, v.Name))
}

func readVectors(t *testing.T, file, field string) (vectors []vector) {
	text, err := os.ReadFile("../../../testdata/" + file)
	if err != nil {
		t.Fatal(err)
	}
	var fields map[string]json.RawMessage
	if err := errors.Join(json.Unmarshal(text, &fields), json.Unmarshal(fields[field], &vectors)); err != nil || len(vectors) == 0 {
		t.Fatalf("no cases: %v", err)
	}
	return vectors
}

func TestInvalidSQL(t *testing.T) {
	for _, v := range readVectors(t, "reports.json", "sql") {
		if IsInvalidSQL(v.err()) != v.Invalid {
			t.Errorf("%s: want invalid = %v", v.Name, v.Invalid)
		}
	}
}

func TestClassesOfErrors(t *testing.T) {
	for _, v := range readVectors(t, "database-errors.json", "errors") {
		var conflict string
		if f := (&Branch{scope: &Scope{}}).FailureOf(v.err()); f != nil && f.Kind == wire.ErrConflict {
			conflict = cmp.Or(f.Conflict, "other")
		}
		if conflict != v.Conflict {
			t.Errorf("%s: got the conflict %q, want %q", v.Name, conflict, v.Conflict)
		}
		if isDisconnect(v.err()) != v.Disconnects {
			t.Errorf("%s: want disconnects = %v", v.Name, v.Disconnects)
		}

		for rolledBack, certain := range map[bool]bool{true: !v.Ambiguous, false: v.Rollback} {
			b := &Branch{onePhase: onePhase{err: v.err()}, rolledBack: rolledBack}
			if b.OnePhaseOutcome().MayHaveCommitted() == certain {
				t.Errorf("%s, with a successful rollback = %v: want a certain outcome = %v", v.Name, rolledBack, certain)
			}
		}
	}
}

func TestErrorTable(t *testing.T) {
	unused := slices.Clone(errorTable)
	for _, v := range readVectors(t, "database-errors.json", "errors") {
		for _, step := range []step{stepBegin, stepStatement, stepPrepare} {
			if v.Step != "" && v.Step != step {
				continue
			}

			c := classify(v.err(), step)
			unused = slices.DeleteFunc(unused, func(row class) bool { return row == c })
			if c.kind != v.Kind {
				t.Errorf("%s in the step %s: got the kind %q, want %q", v.Name, step, c.kind, v.Kind)
			}
			if v.Error != "" && step != stepStatement {
				b := &Branch{scope: &Scope{Ctx: t.Context(), Failures: wire.NewFailures()}}
				if name := wire.NameOf(b.explain(v.err(), step)); name != v.Error {
					t.Errorf("%s in the step %s: got the name %q, want %q", v.Name, step, name, v.Error)
				}
			}
		}
	}
	if len(unused) > 0 {
		t.Errorf("the shared table lacks %+v", unused)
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
