package postgres

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// Another account writes names that the server cannot send as UTF-8, in the participant's database and in another one.
func TestNamesInOtherEncodings(t *testing.T) {
	p := exclusiveServer(t, fast) // the names of prepared transactions, roles and databases are visible to all

	// Each text is valid in its encoding, but only the first has an equivalent in UTF-8.
	for encoding, text := range map[string]string{"UTF8": "\u202e", "SQL_ASCII": "caf\xe9", "WIN1252": "\x81", "EUC_JP": "\xf5\xa1"} {
		t.Run(encoding, func(t *testing.T) {
			name := newEncodedDatabase(t, p, encoding)
			must(t, p.Setup(within(t), name, schema.Options{AgentUser: name}))
			s := mustOpen(t, Options{DSN: p.DSN(name, name)})
			branchtest.Admit(t, s, branchtest.Binding)
			here := connectRaw(t, p.AdminDSN(name))
			elsewhere := connectRaw(t, p.AdminDSN(newEncodedDatabase(t, p, "SQL_ASCII")))

			// Roles belong to the whole server. One is an application's, and the other is dropped after its prepare.
			role, dropped := `"`+name+"\xe9\"", `"dropped`+name+`"`
			elsewhere.do("CREATE ROLE "+role, "GRANT "+role+" TO "+name, "CREATE ROLE "+dropped, "CREATE DATABASE "+role)
			prefix := s.owner().GIDPrefix()
			here.do("CREATE TABLE counts (key text PRIMARY KEY, n bigint NOT NULL)", "GRANT ALL ON counts TO PUBLIC")

			foreign := map[string]app{prefix + name + text + ":t": here, prefix + name + "'\\\x8f\\": elsewhere, name + "\xf0": elsewhere}
			for gid, a := range foreign {
				literal := "'" + strings.ReplaceAll(gid, "'", "''") + "'"
				a.do("BEGIN", "PREPARE TRANSACTION "+literal)
				defer a.do("ROLLBACK PREPARED " + literal)
			}
			for i, owner := range []string{role, dropped} {
				elsewhere.do("BEGIN", "SET LOCAL ROLE "+owner, fmt.Sprintf("PREPARE TRANSACTION 'owned%d'", i))
				defer elsewhere.do(fmt.Sprintf("ROLLBACK PREPARED 'owned%d'", i))
			}
			elsewhere.do("DROP ROLE " + dropped)

			application := app{t, connect(t, p.AdminDSN(name))}
			assumeRole := "SELECT set_config('role', pg_get_userbyid(roleid), false) IS NULL FROM pg_auth_members WHERE member = '" + name + "'::regrole"
			application.do("SET client_encoding = 'UTF8'", assumeRole)
			branch := application.begin("k").prepare()
			application.do("RESET ROLE")
			for _, marker := range []string{text, branch.ID + ":" + branch.Run + ":" + text} {
				here.do("INSERT INTO concordat.marker (participant, branch) VALUES ('suite', '" + marker + "')")
			}

			s = mustOpen(t, Options{DSN: p.DSN(name, name)})
			mustHold(t, s)
			mustList(t, branch)(s.PreparedApplications(within(t)))
			mustList(t, branch)(s.FindApplications(within(t), []string{branch.ID + ":" + branch.Run}))
			mustList(t)(s.CommittedApplications(within(t), branch.ID))
			if polled, err := s.Poll(within(t)); err != nil || !polled.Branches {
				t.Errorf("Poll = %v, %v", polled, err)
			}
			mustSettle(t, s.Rollback, work("t", 1, addOne("k")), done)
			mustCensusList(t, s, foreign)
			mustDecide(t, s, commitOf(branch), done)

			// Diagnose has findings about these objects.
			here.do(`CREATE UNLOGGED TABLE "`+text+`" ()`, `CREATE FUNCTION "`+text+`"() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_lock(1)'`)
			elsewhere.do("CREATE ROLE \"writer" + name + "\xe9\" LOGIN")
			here.do("BEGIN", "SELECT pg_advisory_xact_lock(1668247140, 0)", "PREPARE TRANSACTION 'drain"+text+"'") // the drain lock
			defer here.do("ROLLBACK PREPARED 'drain" + text + "'")
			findings, err := s.Diagnose(within(t))
			hasFailed := func(f *pb.Finding) bool { return strings.Contains(f.GetMessage(), "SQLSTATE") }
			if err != nil || slices.ContainsFunc(findings, hasFailed) {
				t.Errorf("Diagnose = %v, %v", findings, err)
			}

			markers, err := s.Markers(within(t), "", 10)
			if err != nil || !slices.EqualFunc(markers, []receipt.Branch{branch}, func(m sqldb.Marker, b receipt.Branch) bool { return m.Name == b.Name }) {
				t.Errorf("Markers = %v, %v", markers, err)
			}
			application.want("SELECT count(*)::text FROM concordat.marker", "1")

			// The commands of an administrator list the branches too.
			application.do(assumeRole, "BEGIN", "PREPARE TRANSACTION '"+branch.Name+"'")
			admin, err := pgschema.Connect(within(t), p.AdminDSN(name), pgschema.Current)
			must(t, err)
			defer admin.Close()
			must(t, admin.Abandon(within(t)))
			mustList(t)(s.PreparedApplications(within(t)))
		})
	}
}

func newEncodedDatabase(t *testing.T, p *dbserver.Postgres, encoding string) (name string) {
	name = "db" + strings.ToLower(rand.Text()[:8])
	do(t, connect(t, p.AdminDSN("postgres")), fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD '%s'", name, p.Password()),
		fmt.Sprintf("CREATE DATABASE %s OWNER %[1]s ENCODING '%s' LOCALE 'C' TEMPLATE template0", name, encoding))
	return name
}

// connectRaw opens a session whose texts the server does not convert.
func connectRaw(t *testing.T, dsn string) app {
	a := app{t, connect(t, dsn)}
	a.do("SET client_encoding = 'SQL_ASCII'")
	return a
}

// mustCensusList checks that the census can be sent, and lists the keys of foreign as another system's transactions.
func mustCensusList(t *testing.T, s *store, foreign map[string]app) {
	t.Helper()
	census, err := s.Census(within(t))
	must(t, err)
	_, err = proto.Marshal(census)
	must(t, err)

	for gid := range foreign {
		isListed := func(p *pb.PreparedTransaction) bool {
			return p.GetName() == sqldb.EscapeName([]byte(gid)) && p.GetOwner() == sqlbranch.Foreign
		}
		if !slices.ContainsFunc(census.GetPrepared(), isListed) {
			t.Errorf("%q is missing from %v", gid, census)
		}
	}
}
