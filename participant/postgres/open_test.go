package postgres

import (
	"bytes"
	"cmp"
	"fmt"
	"log/slog"
	"net/url"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
)

// Open explains each misconfiguration and never reveals the password.
func TestOpenRefuses(t *testing.T) {
	name, dsn := newDatabase(t, server)
	noPrepare := exclusiveServer(t, map[string]string{"max_prepared_transactions": "0", "fsync": "off"})
	dsn0 := noPrepare.AdminDSN("postgres")
	guest := name + "guest"
	do(t, connect(t, server.AdminDSN("postgres")), fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD '%s'", guest, server.Password()))
	locked := strings.Replace(dsn, server.Password(), "wrong-password", 1)
	u, err := url.Parse(dsn)
	must(t, err)
	u.Host = "127.0.0.1:1"
	tests := map[string]struct {
		o         Options
		wantText  string
		transient bool
	}{
		"no name":        {Options{DSN: dsn}, "Name", false},
		"no DSN":         {Options{Name: "a"}, "DSN", false},
		"malformed DSN":  {Options{Name: "a", DSN: "postgres//" + server.Password() + "@x/y"}, "percent-encoded", false},
		"a bad port":     {Options{Name: "a", DSN: "postgres://a:" + server.Password() + "@x:y/z"}, "percent-encoded", false},
		"branches":       {Options{Name: "a", DSN: dsn, MaxBranches: -1}, "MaxBranches", false},
		"wrong password": {Options{Name: "a", DSN: locked}, "pg_hba.conf", false},
		"no database":    {Options{Name: "a", DSN: dsn + "none"}, "does not exist", false},
		"no such role":   {Options{Name: "a", DSN: server.DSN("nobody", name)}, "refuses the role", false},
		"no TLS":         {Options{Name: "a", DSN: dsn + "?sslmode=require"}, "sslmode", false},
		"bad setting":    {Options{Name: "a", DSN: dsn + "?serch_path=a"}, "a setting that the DSN", false},
		"bad value":      {Options{Name: "a", DSN: dsn + "?TimeZone=Mars"}, "a setting that the DSN", false},
		"no server":      {Options{Name: "a", DSN: u.String()}, "cannot be reached", true},
		"no preparing":   {Options{Name: "a", DSN: dsn0}, "max_prepared_transactions is 0", false},
		"another role":   {Options{Name: "a", DSN: server.DSN(guest, name)}, "--agent-user " + guest, false},
	}
	for what, test := range tests {
		t.Run(what, func(t *testing.T) {
			var log bytes.Buffer
			test.o.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
			err := tryOpen(t, test.o)
			if err == nil || !strings.Contains(err.Error(), test.wantText) || participant.IsTransient(err) != test.transient {
				t.Errorf("%v (transient: %v), want an error containing %q", err, participant.IsTransient(err), test.wantText)
			}
			for _, secret := range []string{server.Password(), "wrong-password"} {
				if strings.Contains(fmt.Sprint(err), secret) || strings.Contains(log.String(), secret) {
					t.Errorf("the password is in %v, %s", err, log.String())
				}
			}
		})
	}
}

func TestIncarnations(t *testing.T) {
	name, dsn := newDatabase(t, server)
	addParticipants(t, name, "a", "b")
	open := func(o Options) resource.Identity {
		t.Helper()
		o.Name = cmp.Or(o.Name, "a")
		o.DSN = dsn
		s := mustOpen(t, o)
		id, err := s.Identity(within(t))
		must(t, err)
		return id
	}
	first, again := open(Options{}), open(Options{})
	if first.Incarnation == "" || first != again || first.Kind != "postgres" {
		t.Errorf("%+v, then %+v", first, again)
	}
	if other := open(Options{Name: "b"}); other.Incarnation == first.Incarnation {
		t.Errorf("another participant of the same database: %+v", other)
	}
}

func TestBindNeverLowers(t *testing.T) {
	b, s := openStore(t, Options{})
	ctx := within(t)
	high := resource.Binding{ClusterID: "c1", Generation: 2, Term: 1<<64 - 1, Floor: work("a", 9).Attempt}
	for _, next := range []resource.Binding{high, {ClusterID: "c1", Generation: 1, Term: 7}, {ClusterID: "c1", Generation: 2, Term: 3}} {
		must(t, s.Bind(ctx, next))
		if id, err := b.second().Identity(ctx); err != nil || id.Binding != high {
			t.Errorf("after %+v: %+v, %v", next, id.Binding, err)
		}
	}
	if err := s.Bind(ctx, resource.Binding{ClusterID: "c2", Generation: 9}); err == nil {
		t.Error("Bind to another cluster succeeded")
	}
}
