package e2e

import (
	"database/sql"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// transfer is the setting of the section "Example with psql and curl" in docs/design/libraries/README.md.
type transfer struct {
	t          *testing.T
	postgres   *dbserver.Postgres
	bank, shop *sql.DB
	dir        string
	flags, env []string // of dev, and of the commands

	prepare, submit, release string // the commands of the section
}

func newTransfer(t *testing.T) *transfer {
	postgres, err := dbserver.StartPostgres(nil)
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, postgres.Close()) })
	x := &transfer{t: t, postgres: postgres, dir: t.TempDir()}
	open := func(participant string) *sql.DB {
		name, err := postgres.NewDatabase(cluster.Within(t, cluster.Patience))
		must(t, err)
		x.flags = append(x.flags, "--postgres", participant+"="+postgres.DSN(name, name))
		x.env = append(x.env, strings.ToUpper(participant)+"="+postgres.DSN(participant, name))
		db := openDatabase(t, "pgx", postgres.AdminDSN(name))
		// The application has a role of its own, set up as docs/operate/databases.md says.
		execute(t, db, fmt.Sprintf(`CREATE TABLE accounts (id int PRIMARY KEY, balance int); INSERT INTO accounts VALUES (1, 100);
CREATE ROLE %[1]s LOGIN PASSWORD '%[2]s'; GRANT ALL ON accounts TO %[1]s`, participant, postgres.Password()))
		must(t, postgres.Setup(cluster.Within(t, cluster.Patience), name, schema.Options{AgentUser: name, AppUsers: []string{participant}}))
		return db
	}
	x.bank, x.shop = open("bank"), open("shop")
	blocks := document.Blocks(t, root, nil, "docs/design/libraries/README.md")
	if len(blocks) != 2 {
		t.Fatalf("found %d blocks, want one that commits and one that rolls back", len(blocks))
	}
	last := strings.LastIndex(blocks[0].Commands, "\ncluster ")
	x.prepare = blocks[0].Commands[:last]
	x.submit = blocks[0].Commands[last:]
	x.release = blocks[1].Commands
	return x
}

func (x *transfer) prepared() string {
	return queryValue(x.t, x.bank, "SELECT count(*) FROM pg_prepared_xacts")
}

// expectSettled waits until no branch is prepared, and checks the balances.
func (x *transfer) expectSettled(want string) {
	x.t.Helper()
	eventually.True(x.t, "no branch is prepared", func() bool { return x.prepared() == "0" })
	const balance = "SELECT balance FROM accounts"
	if got := queryValue(x.t, x.bank, balance) + " " + queryValue(x.t, x.shop, balance); got != want {
		x.t.Errorf("the balances are %s, want %s", got, want)
	}
}

// A transaction needs no library: the commands of docs/design/libraries/README.md commit one and roll one back.
func TestPsqlAndCurl(t *testing.T) {
	t.Parallel()
	x := newTransfer(t)
	out := startDev(t, x.dir, x.flags...).shell(x.prepare+x.submit+x.release, x.env...)
	expectAll(t, out, committed, `"outcome":"ABORT"`)
	x.expectSettled("90 110")
}

// The commands of an operator show a run before and after its Submit.
func TestOperatorSeesARun(t *testing.T) {
	t.Parallel()
	x := newTransfer(t)
	d := startDev(t, x.dir, x.flags...)
	prepare := strings.NewReplacer("10000", "60000", "RUN=$(", "RUN=firstrun UNUSED=$(").Replace(x.prepare)
	submit := d.shell(prepare+"declare -p SINCE ID RUN DEBIT CREDIT; declare -f cluster", x.env...) + x.submit
	operate := func(command string) string { // whatever its exit status is
		return d.shell("concordat "+command+` --nodes "$NODES" --credentials "$OPERATOR" || true`, "NODES="+d.Nodes, "OPERATOR="+d.OperatorCredentials)
	}
	expectAll(t, operate("participants prepared"), "bank: 2 prepared", "OURS", "OTHER_PARTICIPANT", "transfer-1:firstrun:concordat.")
	expectAll(t, operate("tx explain transfer-1"), "has not been submitted", "run firstrun has prepared a branch at shop")
	expectAll(t, operate("tx resolve transfer-1 --abort --run firstrun"), "--run requires --commit and exactly one ID")
	expectAll(t, operate("tx resolve transfer-1 other --commit --run firstrun"), "--run requires --commit and exactly one ID")
	expectAll(t, operate("tx resolve transfer-1 --commit --run short --reason test"), "8 to 15 characters", `"short"`) // the node gets the run

	expectAll(t, d.shell(submit), committed)
	expectAll(t, operate("tx get transfer-1"), "RUN", "firstrun", "PREPARED by the application")
	expectAll(t, operate("tx explain transfer-1"), "the caller asked to commit run firstrun, with branches at bank, shop", "the application had prepared a branch at bank")
	x.expectSettled("90 110")
}

// After kill -9, dev settles the application branches that were prepared.
func TestDevSettlesAfterARestart(t *testing.T) {
	t.Parallel()
	x := newTransfer(t)
	// prepare prepares both branches, and returns the commands that submit them later.
	prepare := func(d *dev, id string) string {
		commands := strings.NewReplacer("transfer-1", id, "10000", "60000").Replace(x.prepare)
		return d.shell(commands+"declare -p SINCE ID RUN DEBIT CREDIT; declare -f cluster", x.env...) + x.submit
	}
	kill := func(d *dev, prepared string) {
		t.Helper()
		if must(t, d.Kill()); x.prepared() != prepared {
			t.Fatalf("%s branches are prepared, want %s", x.prepared(), prepared)
		}
	}

	t.Log("the caller submits after the restart")
	d := startDev(t, x.dir, x.flags...)
	submit := prepare(d, "late")
	kill(d, "2")
	d = startDev(t, x.dir, x.flags...)
	expectAll(t, d.shell(submit), committed)
	x.expectSettled("90 110")

	t.Log("the decision is logged, and has not reached the databases")
	submit = prepare(d, "decided")
	must(t, x.postgres.Kill())
	expectAll(t, d.shell(strings.Replace(submit, "COMPLETED", "DECIDED", 1)), committed)
	must(t, d.Kill())
	must(t, x.postgres.Restart(t.Context()))
	eventually.True(t, "both branches are still prepared", func() bool { // the pool's connections are broken
		return x.bank.Ping() == nil && x.shop.Ping() == nil && x.prepared() == "2"
	})
	d = startDev(t, x.dir, x.flags...)
	x.expectSettled("80 120")

	t.Log("nobody submits")
	must(t, d.Kill())
	withoutCluster := strings.Replace(x.prepare, "SINCE=$(cluster", "SINCE=$(echo", 1)
	d.shell(strings.Replace(withoutCluster, "10000", "1000", 1), x.env...)
	d = startDev(t, x.dir, x.flags...)
	x.expectSettled("80 120")

	t.Log("the data directory is deleted")
	prepare(d, "lost")
	kill(d, "2")
	must(t, os.RemoveAll(x.dir))
	d = startDev(t, x.dir, append(x.flags, "--take-over")...)
	x.expectSettled("80 120")
	expectAll(t, d.shell(x.prepare+x.submit, x.env...), committed)
	x.expectSettled("70 130")
	eventually.True(t, "no marker remains", func() bool { return queryValue(t, x.bank, "SELECT count(*) FROM concordat.marker") == "0" })
}
