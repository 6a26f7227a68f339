//go:build soak

package failover

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// TestMaintenance runs the procedures of docs/operate/maintenance.md under load, with the commands that the page shows.
// A prepared branch meets the critical moment only by chance, so they keep some prepared on purpose. A control does the
// same without the drain, and must lose those. With -v, each reports for how long transfers have failed.
func TestMaintenance(t *testing.T) {
	testgroup.Maintenance(t)
	procedures := []struct {
		name  string
		start func(t *testing.T, synchronous bool) group
		run   func(s *system)
	}{
		{"blue-green/procedure", startOldPostgres, blueGreen},
		{"blue-green/control", startOldPostgres, blueGreenWithoutDrain},
		{"blue-green/second-try", startOldPostgres, blueGreenAfterFailure},
		{"pg_upgrade", startOldPostgres, upgradeInPlace},
		{"nested-drain", startPostgres, nestedDrain},

		{"schema-change/procedure", startMariaDB, schemaChange},
		{"schema-change/control", startMariaDB, schemaChangeWithoutDrain},
		{"schema-change/second-try", startMariaDB, schemaChangeAfterFailure},
		{"schema-change/copying-alters", startMariaDB, copyingAlters},
		{"schema-change/nested-migration", startMariaDB, nestedMigration},
		{"schema-change/stopped-migration", startMariaDB, migrationStopsItsTool},

		{"switchover/postgres", startPostgres, switchoverWithPreparedBranches},
		{"switchover/mariadb", startMariaDB, switchoverWithPreparedBranches},
		{"switchover/mysql", startMySQL, switchoverWithPreparedBranches},

		{"new-replica/postgres", startPostgres, newReplica(copyByBaseBackup)},
		{"new-replica/mariadb", startMariaDB, newReplica(copyByMariaDBBackup)},
		{"new-replica/mysql", startMySQL, newReplica(copyByClone)},
		{"new-replica/dump", startMariaDB, replicaFromDump},
	}

	// They run one after the other, so that their times mean something. The seed says where the agents of the first run.
	for i, p := range procedures {
		t.Run(p.name, func(t *testing.T) {
			agentsInNodes := (i+int(seed.Value%2))%2 == 0
			t.Log("agents in the nodes:", agentsInNodes)
			p.run(start(t, setup{start: p.start}, agentsInNodes, options{interval: 250 * time.Millisecond}))
		})
	}
}

// nestedDrain drains both databases, and looks for their passwords in the command lines of the drains.
func nestedDrain(s *system) {
	first := s.group.(*postgresGroup)
	second, err := booksServer()
	must(s.t, err)
	admin := s.newAdministrator("")
	admin.Run(document.Commands(fmt.Sprintf("FIRST=%q SECOND=%q",
		first.current.AdminDSN(first.database), second.AdminDSN(value(s.t, s.directBooks, "SELECT current_database()")))), nil)

	admin.writeProgram("my-script", "ps -ww -o args -C concordat,sh | grep 'database drain'")
	admin.Run(admin.block("$SECOND"), nil)
	admin.awaitOutput("(participant books) is drained")
	if shown := admin.Output(); strings.Contains(shown, first.current.Password()) || strings.Contains(shown, second.Password()) {
		s.t.Error("ps shows a password")
	}
	s.wantNothingLost()
}

// administrator runs the commands of the page.
type administrator struct {
	*document.Terminal
	t      *testing.T
	dir    string
	blocks []document.Block
}

// newAdministrator opens a terminal that reaches the cluster, and bank's primary as its administrator.
func (s *system) newAdministrator(adminDSN string, env ...string) *administrator {
	a := &administrator{t: s.t, dir: s.t.TempDir(), blocks: document.Blocks(s.t, ".", nil, "docs/operate/maintenance.md")}
	path := []string{filepath.Dir(cluster.Program("concordat")), *newPostgres, os.Getenv("PATH")}
	a.Terminal = document.Open(s.t, a.dir, append(env,
		"PATH="+strings.Join(path, ":"), "CONCORDAT_NODES="+strings.Join(s.Addresses(), ","), "CONCORDAT_ADMIN_DSN="+adminDSN)...)
	return a
}

// block returns the only block of the page that contains text. replace lists old, new pairs, each of which must occur.
func (a *administrator) block(text string, replace ...string) document.Block {
	a.t.Helper()
	found := slices.DeleteFunc(slices.Clone(a.blocks), func(b document.Block) bool { return !strings.Contains(b.Commands, text) })
	if len(found) != 1 {
		a.t.Fatalf("%d blocks of the page contain %q", len(found), text)
	}

	b := found[0]
	for pair := range slices.Chunk(replace, 2) {
		if !strings.Contains(b.Commands, pair[0]) {
			a.t.Fatalf("these commands do not contain %q:\n%s", pair[0], b.Commands)
		}
		b.Commands = strings.ReplaceAll(b.Commands, pair[0], pair[1])
	}
	return b
}

func (a *administrator) awaitOutput(text string) {
	a.t.Helper()
	eventually.True(a.t, "the terminal shows "+text, func() bool { return strings.Contains(a.Output(), text) })
}

// writeProgram saves a shell script in the terminal's directory.
func (a *administrator) writeProgram(name, commands string) {
	must(a.t, os.WriteFile(filepath.Join(a.dir, name), []byte("#!/bin/sh\n"+commands+"\n"), 0o755))
}

// stuck is a transfer of each kind that has committed in books, while its branch stays prepared in bank.
type stuck struct {
	ids []string
	// release lets the commits reach bank, and waits until the requests have ended.
	release func()
}

// highestNumber returns the number for a transfer that is above all earlier ones, and far above those of the load. Its
// account is one that the load has just passed, so that its lock is in nobody's way.
func (s *system) highestNumber() int {
	next := s.work.NextNumber()
	return next*accounts*1000 + (next+accounts-20)%accounts
}

// keepPrepared makes such transfers, while the load goes on. It closes each connection that tries to commit one of them.
func (s *system) keepPrepared() stuck {
	s.t.Helper()
	// A tool that copies the ledger up to its last visible row leaves these out.
	numbers := []int{s.highestNumber(), s.highestNumber()}
	ids := []string{fmt.Sprint("teller-stuck-", numbers[0]), fmt.Sprint("teller-stuck-", numbers[1])}

	filter(s.addresses(), func(message []byte) bool {
		isNamed := func(id string) bool {
			return bytes.Contains(message, []byte(id)) || bytes.Contains(bytes.ToLower(message), []byte(hex.EncodeToString([]byte(id))))
		}
		return !commitOfBranch.Match(message) || !slices.ContainsFunc(ids, isNamed)
	})

	var transfers sync.WaitGroup
	for i, kind := range transferKinds {
		transfers.Go(func() {
			s.requestWithNumber(numbers[i], kind, s.bank, concordat.WithID(ids[i]), concordat.WithTimeout(cluster.Patience))
		})
		eventually.True(s.t, "books has the "+kind+" transfer", func() bool {
			if failed := s.work.Matching(func(r request) bool { return r.Number == numbers[i] && r.Err != nil }); len(failed) > 0 {
				s.t.Fatalf("the %v has failed", failed[0])
			}
			return s.ledger(s.directBooks)[numbers[i]]
		})
	}
	s.wantPrepared(ids)

	return stuck{ids, func() {
		filter(s.addresses(), nil)
		transfers.Wait()
	}}
}

// wantPrepared checks that the primary holds a prepared branch of each transaction.
func (s *system) wantPrepared(ids []string) {
	s.t.Helper()
	prepared := fmt.Sprint(s.prepared(s.kind(), s.admin()))
	for _, id := range ids {
		if !strings.Contains(prepared, id) {
			s.t.Fatalf("%s is not among the prepared branches: %s", id, prepared)
		}
	}
}

// releaseWhenNamed lets stuck transfers go on once the drain has said that it waits for them.
func (a *administrator) releaseWhenNamed(transfers stuck) {
	a.t.Helper()
	for _, id := range transfers.ids {
		a.awaitOutput(id)
	}
	transfers.release()
}

// wantNothingLost ends a procedure: commits continue, and bank has every transfer and every acknowledged local write.
func (s *system) wantNothingLost() {
	s.t.Helper()
	s.wantAllTransfers()

	acknowledged := len(s.work.Matching(func(r request) bool { return r.Kind == plainSQL && r.Err == nil }))
	present, err := strconv.Atoi(value(s.t, open(s.t, s.kind(), s.dsn(s.primary())), fmt.Sprint("SELECT balance FROM account WHERE id = ", accounts)))
	must(s.t, err)
	if present < acknowledged {
		s.t.Errorf("%d local transactions were acknowledged, and bank has %d", acknowledged, present)
	}
	s.wantWorking()
}

// wantLost ends a control: the audit misses the stuck transfers in bank.
func (s *system) wantLost(transfers stuck) {
	s.t.Helper()
	lost := s.audit()
	for _, id := range transfers.ids {
		if r, ok := lost[id]; ok {
			s.t.Logf("bank has lost the %v", r)
		} else {
			s.t.Errorf("bank has the transfer %s, so the test does not show that the drain is needed", id)
		}
	}
}

// reportOutage waits for commits, and logs the longest time without a success since start, and the errors, for each kind
// of request. It asserts nothing, because the machine may be busy.
func (s *system) reportOutage(start time.Time) {
	s.t.Helper()
	s.awaitCommits()
	for _, kind := range []string{interactive, submitted, plainSQL} {
		var longest time.Duration
		var failures []request
		lastSuccess := start
		for _, r := range s.work.Matching(func(r request) bool { return r.Kind == kind && r.Ended.After(start) }) {
			if r.Err != nil {
				failures = append(failures, r)
				continue
			}
			longest = max(longest, r.Ended.Sub(lastSuccess))
			lastSuccess = r.Ended
		}

		conflicts := len(slices.DeleteFunc(slices.Clone(failures), func(r request) bool { return !errors.Is(r.Err, concordat.ErrConflict) }))
		s.t.Logf("%s: no success for %.1f s; %d requests have failed, %d of them with a conflict", kind, longest.Seconds(), len(failures), conflicts)
		if len(failures) > 0 {
			s.t.Logf("  the first: %.300v\n  the last: %.300v", failures[0].Err, failures[len(failures)-1].Err)
		}
	}
}
