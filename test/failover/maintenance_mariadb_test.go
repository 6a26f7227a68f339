//go:build soak

package failover

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var (
	oldMariaDBDir = flag.String("old-mariadb", "", "the `directory` with the programs of the MariaDB that TestMaintenanceUpgradeOfMariaDB upgrades")
	newMariaDBDir = flag.String("new-mariadb", "", "the same for the version after the upgrade")
)

// copyingAlters changes the type of a column, which copies the table, twenty times under load and without any precaution.
func copyingAlters(s *system) {
	const alters, commitsBetween = 20, 50
	s.stopLoad()
	s.interval = time.Millisecond // so that most statements meet a prepared branch
	s.startLoad()

	owner := open(s.t, s.kind(), s.dsn(s.primary()))
	execute(s.t, owner, "ALTER TABLE ledger ADD note int")
	for i := range alters {
		execute(s.t, owner, "ALTER TABLE ledger MODIFY note "+[]string{"bigint", "int"}[i%2])

		altered := time.Now()
		eventually.True(s.t, "transfers commit", func() bool {
			return len(s.work.Matching(func(r request) bool { return r.Kind != plainSQL && r.Err == nil && r.Ended.After(altered) })) >= commitsBetween
		})
	}
	s.wantChangedLedger()
}

// wantRefusedBecause checks that both kinds of transfer fail with an error that contains text.
func (s *system) wantRefusedBecause(text string) {
	s.t.Helper()
	for _, kind := range transferKinds {
		s.wantFailure(kind, s.bank, func(err error) bool { return strings.Contains(err.Error(), text) })
	}
}

// An administrator upgrades the server in place, without a drain and without reading about old_mode. All of Concordat
// restarts too, and must settle the branches from before the upgrade on a server that takes no new ones.
func TestMaintenanceUpgradeOfMariaDB(t *testing.T) {
	testgroup.Maintenance(t)
	if *oldMariaDBDir == "" || *newMariaDBDir == "" {
		t.Skip("only with -old-mariadb and -new-mariadb (make soak PARTS=maintenance)")
	}
	for name, agentsInNodes := range map[string]bool{"agents-in-nodes": true, "separate-agents": false} {
		t.Run(name, func(t *testing.T) { upgradeMariaDB(t, agentsInNodes) })
	}
}

func upgradeMariaDB(t *testing.T, agentsInNodes bool) {
	// This script stands for the installed package and its configuration file.
	installed := dbserver.OpenTemp(t)
	install := func(dir, options string) {
		must(t, os.WriteFile(filepath.Join(installed, "mariadbd"), fmt.Appendf(nil, "#!/bin/sh\nexec %s/mariadbd \"$@\" %s\n", dir, options), 0o755))
	}
	install(*oldMariaDBDir, "")
	t.Setenv("PATH", installed+":"+*oldMariaDBDir+":"+os.Getenv("PATH"))

	template, err := stopped(dbserver.StartMariaDB(within(t)))
	must(t, err)
	defer template.Close()
	old := mariaDBFlavor
	old.template = func() (*dbserver.MariaDB, error) { return template, nil }
	s := start(t, setup{start: old.start}, agentsInNodes, options{interval: 250 * time.Millisecond})
	g := s.group.(*mysqlGroup)

	transfers := s.keepPrepared()
	must(t, g.current.Stop())
	s.killConcordat()
	install(*newMariaDBDir, "")
	g.restart()
	s.wantPrepared(transfers.ids)
	s.restartConcordat()
	transfers.release()

	eventually.True(t, "the branches are settled", func() bool { return len(s.prepared(s.kind(), s.admin())) == 0 })
	must(t, g.current.Run(within(t), filepath.Join(*newMariaDBDir, "mariadb-upgrade"),
		"--no-defaults", "-h127.0.0.1", fmt.Sprint("-P", g.current.Port()), "-uroot", "-p"+g.current.Password()))

	var alert string
	eventually.True(t, "the alert fires", func() bool {
		alert = s.alert("unsupported_server").GetSummary()
		return alert != ""
	})
	if out, _ := s.try("doctor"); !strings.Contains(out, "BROKEN  participant/bank, old_mode") {
		t.Errorf("doctor does not name old_mode:\n%s", out)
	}
	s.wantRefusedBecause("LOCK_ALTER_TABLE_COPY")
	advice := regexp.MustCompile(`the line old_mode = (\S+) .* (SET GLOBAL .*');`).FindStringSubmatch(alert)
	if advice == nil {
		t.Fatalf("the alert lacks the line or the statement: %s", alert)
	}

	execute(t, s.admin(), advice[2])
	s.awaitCommits()
	eventually.True(t, "the alert ends", func() bool { return s.alert("unsupported_server") == nil })

	install(*newMariaDBDir, "--old_mode="+advice[1])
	must(t, g.current.Stop())
	g.restart()
	s.wantNothingLost()
}
