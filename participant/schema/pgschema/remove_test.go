package pgschema_test

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// An agent may settle a branch after the command has listed it.
func TestFailedRollbackRestoresTheSession(t *testing.T) {
	server, err := dbserver.StartPostgres(nil)
	skip.IfMissing(t, err)
	defer server.Close()

	conn, err := pgx.Connect(t.Context(), server.AdminDSN("postgres"))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())

	session := func() (state string) {
		if err := conn.QueryRow(t.Context(), "SELECT current_user || ' ' || current_setting('synchronous_commit')").Scan(&state); err != nil {
			t.Fatal(err)
		}
		return state
	}
	before := session()

	const monitorRole = 3373 // the fixed OID of pg_monitor
	err = pgschema.RollBackPrepared(t.Context(), conn, "settled", monitorRole)
	if err == nil || !strings.Contains(err.Error(), `"settled" does not exist`) {
		t.Errorf("want the server's error, got %v", err)
	}
	if after := session(); after != before {
		t.Errorf("the session has changed from %q to %q", before, after)
	}
}
