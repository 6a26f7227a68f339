// Package procedure ends the test of an operator's procedure. It is not public: its API may change in any release.
//
// The command line and the key-value store can work while no application does: they verify no host names, and need no
// database. So a procedure counts as working only if an application commits, and 'concordat doctor' agrees.
package procedure

import (
	"database/sql"
	"fmt"
	"regexp"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

// System is a cluster with its applications.
type System struct {
	// Applications are by name. Each runs one transaction through a library, in which the caller or a service inserts a row
	// with the given id into Table in each of Databases.
	Applications map[string]func(id int64) error
	Table        string
	Databases    []*sql.DB
	// Doctor runs 'concordat doctor', and returns an error unless it exits with 0.
	Doctor func() (output string, _ error)
}

// firstID is above the ids that the tests' own workloads use.
const firstID = 2_000_000_000

var ids atomic.Int64

// WantWorking waits until each application has committed, its rows are visible, and doctor succeeds.
func (s System) WantWorking(t testing.TB) {
	t.Helper()
	if len(s.Applications) == 0 || len(s.Databases) == 0 {
		t.Fatal("the system needs an application and a database")
	}

	eventually.NoError(t, func() error {
		s.awaitCommits(t) // repeatedly, because it takes up to a minute of commits to end the alert outage
		_, err := s.Doctor()
		return err
	})
}

func (s System) awaitCommits(t testing.TB) {
	t.Helper()
	for name, commit := range s.Applications {
		var id int64
		eventually.NoError(t, func() error { // its pools may still hold connections that the procedure has broken
			id = firstID + ids.Add(1)
			if err := commit(id); err != nil {
				return fmt.Errorf("the application %s does not commit: %w", name, err)
			}
			return nil
		})
		eventually.NoError(t, func() error { return s.findRow(id) })
	}
}

// WantDiagnosis waits until doctor fails with a BROKEN finding that matches pattern.
func (s System) WantDiagnosis(t testing.TB, pattern string) {
	t.Helper()
	broken := regexp.MustCompile(`(?m)^BROKEN .*` + pattern)
	eventually.NoError(t, func() error {
		if out, err := s.Doctor(); err == nil || !broken.MatchString(out) {
			return fmt.Errorf("doctor does not fail with %s:\n%s", pattern, out)
		}
		return nil
	})
}

func (s System) findRow(id int64) error {
	for _, db := range s.Databases {
		if err := db.QueryRow(fmt.Sprintf("SELECT id FROM %s WHERE id = %d", s.Table, id)).Scan(new(int64)); err != nil {
			return fmt.Errorf("a database lacks the committed row: %w", err)
		}
	}
	return nil
}
