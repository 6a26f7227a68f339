package schema_test

import (
	"database/sql"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests when the begin tells a library to wait, with the SQLSTATE YC009.

// tryBegin returns the error of a begin in a new session.
func (d *database) tryBegin(begin string) error {
	return d.tryBeginOn(d.connect(d.name), begin)
}

func (d *database) tryBeginOn(session *sql.Conn, begin string) error {
	defer d.do(session, either(d, "ROLLBACK", "CALL $.end_branch_2(false)"))
	d.do(session, either(d, "BEGIN", "DO 0"))
	return d.try(session, begin)
}

func TestLibraryWaitsOnlyForTheStartOfABriefDrain(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		admin := d.admin()
		defer admin.Close()

		for _, isBrief := range []bool{false, true} {
			start := time.Now()
			lock, err := admin.LockForDrain(d.Context(), start.Add(time.Hour), isBrief)
			must(d, err)
			_, err = lock.EarlierBranches(d.Context())
			must(d, err)

			eventually.True(d, "the library may not wait", func() bool {
				err := d.tryBegin(d.beginWith(newRun(), 1000, "long"))
				if d.mentions(err, "database-interrupted"); !isBrief {
					d.mentions(err, "40001")
				}
				return strings.Contains(err.Error(), "40001")
			})
			if isBrief && time.Since(start) < 2500*time.Millisecond {
				d.Errorf("the library could wait for only %v", time.Since(start))
			}
			d.mentions(d.tryBegin(beginBranch(oldestLibrary)), "40001")
			must(d, lock.Release(d.Context()))
		}
	})
}

// A drain may end after it has refused a branch, and before the routine has looked up its age.
func TestLibraryWaitsAtTheEndOfABriefDrain(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		admin := d.admin()
		defer admin.Close()

		var waits, failures atomic.Int64
		var stop atomic.Bool
		var clients sync.WaitGroup
		defer clients.Wait()
		defer stop.Store(true)
		for range 8 {
			session := d.connect(d.name)
			clients.Go(func() {
				for !stop.Load() {
					switch err := d.tryBeginOn(session, d.beginWith(newRun(), 1000, "long")); {
					case err == nil:
					case strings.Contains(err.Error(), "YC009"):
						waits.Add(1)
					default:
						failures.Add(1)
					}
				}
			})
		}

		for range 20 {
			start := time.Now()
			lock, err := admin.LockForDrain(d.Context(), start.Add(time.Hour), true)
			must(d, err)
			before := waits.Load() + failures.Load()
			eventually.True(d, "the drain refuses branches", func() bool { return waits.Load()+failures.Load() > before+8 })
			must(d, lock.Release(d.Context()))

			if time.Since(start) > 2500*time.Millisecond { // on a busy machine, the drain may have become too old
				return
			}
			if n := failures.Load(); n > 0 {
				d.Fatalf("%d begins have failed, and %d could wait", n, waits.Load())
			}
		}
	})
}

func TestLibraryWaitsForTheAdmissionAfterARestart(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		start := time.Now()
		d.restart("true")

		err := d.tryBegin(d.beginWith(newRun(), 1000, "long"))
		if isRecent := time.Since(start) < 14*time.Second; isRecent || err != nil {
			d.mentions(err, "YC009", "not admitted")
		}
		must(d, d.tryBegin(beginBranch(oldestLibrary)))

		branchtest.Admit(d, a, branchtest.Binding)
		must(d, d.tryBegin(d.beginWith(newRun(), 1000, "long")))
	})
}
