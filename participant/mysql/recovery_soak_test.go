//go:build soak

package mysql

import (
	"errors"
	"fmt"
	"testing"

	"github.com/concordat-tx/concordat/participant"
)

// Skipping detach provokes the MariaDB bug. Commit detects the lost branch and succeeds after a server restart.
// The race is inside the server, where a test cannot force it. The soak's part server-versions tries it on every series.
func TestLostBranchIsCommittedAfterRestart(t *testing.T) {
	if mariaDB.IsMySQL() {
		t.Skip("MySQL detaches a branch in XA PREPARE")
	}
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	lost := provokeLoss(t, m)
	if lost.ID == "" {
		t.Skip("the race did not occur in 3000 branches")
	}
	mustCount(t, db, string(lost.Payload), 0)
	if st, err := m.Commit(t.Context(), lost.Ref); !participant.IsTransient(err) {
		t.Fatalf("Commit of a lost branch: %+v, %v; want a transient error", st, err)
	}
	if m.stranded.Load() == 0 {
		t.Error("the loss is not counted")
	}
	must(t, errors.Join(mariaDB.Kill(), mariaDB.Restart(t.Context())))
	mustSettle(t, m.Commit, lost, done)
	mustCount(t, db, string(lost.Payload), 1)
}

// provokeLoss commits branches right after closing their sessions, and returns the first that MariaDB loses.
func provokeLoss(t *testing.T, m *manager) (lost participant.Work) {
	t.Helper()
	for i := range 3000 {
		w := work(fmt.Sprintf("l%d", i), uint64(i)+1, fmt.Sprintf("k%d", i))
		prepareAttached(t, m, w).destroy()
		for err := errAgain; err != nil; {
			_, err = m.control.ExecContext(t.Context(), "XA COMMIT "+m.xid(w.Ref))
			if err != nil && errorNumber(err) != errUnknownXID {
				t.Fatal(err)
			}
		}
		s, err := m.read(t.Context(), w.ID, nil)
		must(t, err)
		if len(s.Row.Committed) == 0 {
			t.Logf("branch %d was lost", i)
			return w
		}
	}
	return lost
}
