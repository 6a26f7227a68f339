//go:build soak

package failover

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var (
	oldMySQLDir = flag.String("old-mysql", "", "the `directory` with the programs of the MySQL that TestMaintenanceUpgradeOfMySQL upgrades")
	newMySQLDir = flag.String("new-mysql", "", "the same for the version after the upgrade")
)

// An administrator upgrades the server in place, as the page describes. Applications and agents keep running.
func TestMaintenanceUpgradeOfMySQL(t *testing.T) {
	testgroup.Maintenance(t)
	if *oldMySQLDir == "" || *newMySQLDir == "" {
		t.Skip("only with -old-mysql and -new-mysql (make soak PARTS=mysql-newest)")
	}
	for name, agentsInNodes := range map[string]bool{"agents-in-nodes": true, "separate-agents": false} {
		t.Run(name, func(t *testing.T) { upgradeMySQL(t, agentsInNodes) })
	}
}

func upgradeMySQL(t *testing.T, agentsInNodes bool) {
	// This script stands for the installed package.
	installed := dbserver.OpenTemp(t)
	install := func(dir string) {
		must(t, os.WriteFile(filepath.Join(installed, "mysqld"), fmt.Appendf(nil, "#!/bin/sh\nexec %s/mysqld \"$@\"\n", dir), 0o755))
	}
	install(*oldMySQLDir)
	t.Setenv("PATH", installed+":"+os.Getenv("PATH"))

	template, err := stopped(dbserver.StartMySQL(within(t)))
	must(t, err)
	defer template.Close()
	old := mySQLFlavor
	old.template = func() (*dbserver.MariaDB, error) { return template, nil }
	s := start(t, setup{start: old.start}, agentsInNodes, options{interval: 250 * time.Millisecond})
	g := s.group.(*mysqlGroup)
	before := value(t, s.admin(), "SELECT VERSION()")

	admin := s.newAdministrator(g.current.AdminDSN(g.database))
	transfers := s.keepPrepared()
	began := time.Now()
	admin.Run(admin.block("drain --keep-closed\n"), func() { admin.releaseWhenNamed(transfers) })

	// A replica must not be older than its primary.
	g.catchUp()
	must(t, g.other.Stop())
	must(t, g.current.Stop())
	install(*newMySQLDir)
	must(t, g.other.Restart(within(t)))
	g.restart()
	s.reportOutage(began)

	after := value(t, s.admin(), "SELECT VERSION()")
	t.Logf("upgraded from %s to %s", before, after)
	if after == before {
		t.Fatal("the server still has its old version")
	}
	s.wantNothingLost()
}
