//go:build soak

package failover

import (
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var newPostgres = flag.String("new-postgres", "", "directory of the PostgreSQL programs to which TestMaintenance upgrades those in $PATH")

// oldPostgres is a server without a standby, which a test upgrades.
type oldPostgres struct{ *postgresGroup }

func (oldPostgres) catchUp() {}

func startOldPostgres(t *testing.T, _ bool) group {
	if *newPostgres == "" {
		skip.IfMissing(t, &skip.Missing{What: "a newer PostgreSQL", Advice: "pass the directory that '.ci/deps postgresql-18' prints as -new-postgres"})
	}
	return oldPostgres{startPrimary(t, map[string]string{"wal_level": "logical"})}
}

// startNewVersion starts a server with the configuration and the superuser of the old one. Before that, it runs the shell
// commands in then. They find the data directories in $OLD_DATA and $PGDATA, and the old programs in $OLD_BIN.
func (g oldPostgres) startNewVersion(then string) *dbserver.Postgres {
	old := g.current
	server, err := database.StartPostgresWith(within(g.t), *newPostgres, old.Password(), func(p *database.Postgres) error {
		return p.Run(within(g.t), "env", "PATH="+*newPostgres+":/usr/bin:/bin", "PGUSER=admin", "PGPASSWORD="+old.Password(),
			"PGDATA="+p.Dir(), "OLD_DATA="+old.Dir(), "OLD_BIN="+old.Bin, "sh", "-ec", `
			cd `+filepath.Dir(p.Dir())+`
			echo "$PGPASSWORD" >password
			initdb --username admin --pwfile password --auth md5 --encoding UTF8 --locale C --no-sync --no-data-checksums
			cp "$OLD_DATA/concordat.conf" "$PGDATA"
			`+then)
	})
	must(g.t, err)
	closeWithTest(g.t, &server.Server, server.Close)
	return &dbserver.Postgres{Postgres: server}
}

// replaceBy makes the new server the one that the test audits.
func (g oldPostgres) replaceBy(server *dbserver.Postgres) {
	g.current, g.other = server, g.current
	g.pool = open(g.t, "postgres", server.AdminDSN(g.database))
}

func upgradeInPlace(s *system) {
	g := s.group.(oldPostgres)
	admin := s.newAdministrator(g.current.AdminDSN(g.database))
	transfers := s.keepPrepared()

	start := time.Now()
	admin.Run(admin.block("drain --keep-closed\n"), func() { admin.releaseWhenNamed(transfers) })
	must(s.t, g.current.Stop())
	g.replaceBy(g.startNewVersion(`pg_upgrade --old-bindir "$OLD_BIN" --old-datadir "$OLD_DATA" --new-datadir "$PGDATA" --no-sync`))
	s.follow()
	s.t.Logf("the new server runs after %.1f s", time.Since(start).Seconds())
	admin.Run(admin.block("--reason 'pg_upgrade'"), nil)

	s.reportOutage(start)
	s.wantNothingLost()
}

// blueAndGreen is a system in which green follows blue, and the page's script is ready to switch.
type blueAndGreen struct {
	*system
	admin *administrator
	blue  oldPostgres
	green *dbserver.Postgres
	// moveAddress is a command that moves the addresses as DNS does: it closes no connection.
	moveAddress string
}

func buildGreen(s *system) *blueAndGreen {
	b := &blueAndGreen{system: s, blue: s.group.(oldPostgres)}
	b.green = b.blue.startNewVersion("")
	blueDSN := b.blue.current.AdminDSN(b.blue.database)
	b.admin = s.newAdministrator("", "BLUE="+blueDSN, "GREEN="+b.green.AdminDSN(b.blue.database))

	// From now on each transfer needs a sequence, and fails if that has gone back.
	execute(s.t, s.admin(), "ALTER TABLE ledger ADD line bigint GENERATED ALWAYS AS IDENTITY UNIQUE")
	// The database's owner could define this. It fits the script's arguments better than the built-in function does.
	execute(s.t, s.admin(), "CREATE FUNCTION public.format(text, text, bigint) RETURNS text RETURN 'the script has called a function of the application;'")
	b.admin.Run(b.admin.block("CREATE SUBSCRIPTION"), nil)
	b.admin.Run(document.Commands("unset PGOPTIONS"), nil) // the switch may happen in another terminal
	b.admin.Run(b.admin.block("cat >switch.sh"), nil)

	mover := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		for _, a := range s.addresses() {
			a.move(b.green.Address())
		}
	}))
	s.t.Cleanup(mover.Close)
	b.moveAddress = "curl --silent --show-error --noproxy '*' " + mover.URL
	b.admin.writeProgram("move-address", b.moveAddress)

	s.awaitCommits()
	return b
}

func (b *blueAndGreen) drainAndSwitch() document.Block { return b.admin.block("-- bash switch.sh") }

// wantGreenAlone ends a test after the switch: green has everything, and blue takes no branch even if it takes connections.
func (b *blueAndGreen) wantGreenAlone() {
	b.t.Helper()
	onBlue := b.wrapped("postgres", b.dsn(b.primary()))
	blueAdmin := b.blue.pool
	b.blue.replaceBy(b.green)
	b.admin.Run(document.Commands(`psql "$GREEN" -c 'DROP SUBSCRIPTION upgrade'`), nil)

	query(b.t, blueAdmin, "ALTER DATABASE "+b.blue.database+" CONNECTION LIMIT -1")
	b.wantFailure(interactive, onBlue, func(err error) bool { return strings.Contains(err.Error(), "--keep-closed") })
	b.wantNothingPrepared(blueAdmin)

	b.wantNothingLost()
	if repeated := b.work.Matching(func(r request) bool { return strings.Contains(fmt.Sprint(r.Err), "duplicate key") }); len(repeated) > 0 {
		b.t.Errorf("a sequence has gone back: %v", repeated[0])
	}
}

func blueGreen(s *system) {
	b := buildGreen(s)
	transfers := s.keepPrepared()
	b.admin.Run(b.drainAndSwitch(), func() { b.admin.releaseWhenNamed(transfers) })
	b.wantGreenAlone()
}

// The same script without the drain leaves the prepared branches on blue.
func blueGreenWithoutDrain(s *system) {
	b := buildGreen(s)
	transfers := s.keepPrepared()
	b.admin.Run(document.Commands("! bash switch.sh"), nil)
	b.admin.awaitOutput("may lack commits")
	s.wantPrepared(transfers.ids)
	b.blue.replaceBy(b.green)

	list := s.awaitLoss()
	s.accept()
	transfers.release()
	s.wantLost(transfers)
	s.startLoad()
	s.wantExactly(list)
}

// The address cannot be moved, so the administrator reopens blue. The second switch has no stuck branch to wait for, so
// its time is the usual one.
func blueGreenAfterFailure(s *system) {
	b := buildGreen(s)
	b.admin.writeProgram("move-address", "exit 1")
	b.admin.Run(document.Commands("! "+b.drainAndSwitch().Commands), nil)
	b.admin.Run(b.admin.block("SUBSCRIPTION upgrade ENABLE", "--app-user bank_app --agent-password-file agent.password", "--agent-user "+b.blue.database), nil)
	s.awaitCommits()
	s.wantSameEpoch()

	b.admin.writeProgram("move-address", b.moveAddress)
	start := time.Now()
	b.admin.Run(b.drainAndSwitch(), nil)
	s.reportOutage(start)
	b.wantGreenAlone()
}

// A subscriber that was set up has the same version and the same settings as its publisher. Their rows must not collide
// with the copied ones, which would keep those tables from ever being replicated.
func TestMaintenanceOfASubscriberThatWasSetUp(t *testing.T) {
	testgroup.Maintenance(t)
	publisher := startPrimary(t, map[string]string{"wal_level": "logical"})
	subscriber := startPrimary(t, map[string]string{})
	declare := func(g *postgresGroup, scope string) {
		must(t, g.current.Setup(within(t), g.database, schema.Options{AgentUser: g.database, Settings: map[string]string{"app.tenant": scope}}))
	}
	declare(publisher, "session")
	declare(subscriber, "session")

	execute(t, publisher.pool, "CREATE PUBLICATION everything FOR ALL TABLES")
	execute(t, subscriber.pool, "CREATE SUBSCRIPTION everything CONNECTION '"+publisher.current.AdminDSN(publisher.database)+"' PUBLICATION everything")
	awaitRow(t, subscriber.pool, "SELECT 1 FROM pg_subscription_rel HAVING bool_and(srsubstate = 'r')")

	declare(publisher, "transaction") // it deletes a row, and inserts one
	awaitRow(t, subscriber.pool, "SELECT 1 FROM concordat.setting HAVING array_agg(scope ORDER BY scope) = '{session,transaction}'")
}
