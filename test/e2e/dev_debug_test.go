package e2e

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"slices"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// beginLongBranch begins a branch with the timeout of --debug, as an application would that then stops at a breakpoint.
func (s shop) beginLongBranch(t *testing.T) (*sql.Conn, error) {
	conn, err := openDatabase(t, s.driver, s.dsn).Conn(t.Context())
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() }) // fails if dev has ended the session

	arguments := fmt.Sprintf("('t:%s', 900000, 1000, false, NULL, 5)", rand.Text()[:15])
	_, err = conn.ExecContext(t.Context(), map[string]string{
		"pgx":   "BEGIN; CALL concordat.begin_branch" + arguments,
		"mysql": "CALL concordat_" + s.name + ".concordat_begin_branch" + arguments,
	}[s.driver])
	return conn, err
}

func TestDevDebugFreesLocksWhenItStops(t *testing.T) {
	testgroup.MySQL(t)
	eachShop(t, func(t *testing.T, s shop) {
		// The command commits one transaction, and leaves a branch of another prepared.
		const script = `"$@" transaction "INSERT INTO orders VALUES (2)" && "$@" crash "INSERT INTO orders VALUES (10)"; echo "variable $CONCORDAT_DEBUG_TIMEOUTS"; `
		dev := launch(t, t.TempDir(), slices.Concat([]string{"dev", "--debug", s.flag, "shop=" + s.adminDSN, "--", "sh", "-c", script + untilOrphaned, "sh"}, s.leaky("", "")[:3])...)
		awaitOutput(t, dev, "started")
		expectAll(t, dev.Tail(1<<20), "variable 1")
		stopped, err := s.beginLongBranch(t)
		must(t, err)

		must(t, dev.Signal(syscall.SIGTERM))
		eventually.True(t, "dev exits", func() bool { return !dev.Running() })
		s.expectNothingPrepared(t)
		if sum := queryValue(t, s.admin, "SELECT sum(n) FROM orders"); sum != "3" {
			t.Errorf("the orders add up to %s, want 1 + 2", sum)
		}
		eventually.True(t, "the stopped application's session has ended", func() bool {
			_, err := stopped.ExecContext(t.Context(), "SELECT 1")
			return err != nil
		})

		_, err = s.beginLongBranch(t)
		expectAll(t, fmt.Sprint(err), "CONCORDAT_DEBUG_TIMEOUTS")
	})
}
