package pgschema

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

func TestAdviceForRefusedLogin(t *testing.T) {
	for _, c := range []struct{ message, want, unwanted string }{
		{`no pg_hba.conf entry for host "10.0.0.1", user "agent", database "seats"`, "reload", "CREATE ROLE"},
		{`pg_hba.conf rejects connection for host "10.0.0.1", user "agent", database "seats"`, "reload", "CREATE ROLE"},
		{`role "agent" does not exist`, "CREATE ROLE", "reload"},
	} {
		got := WithAdvice(&pgconn.PgError{Code: "28000", Message: c.message}, &pgx.ConnConfig{}).Error()
		if !strings.Contains(got, c.want) || strings.Contains(got, c.unwanted) {
			t.Errorf("got %q, want advice with %q and without %q", got, c.want, c.unwanted)
		}
	}
}

func TestAdviceForSpecialCharacterInPassword(t *testing.T) {
	for _, password := range []string{"a@b", "a/b"} {
		_, err := ParseDSN("postgres://admin:" + password + "@db/seats")

		// The commands that parse a DSN have different flags, so the advice must name none.
		if err == nil || !strings.Contains(err.Error(), "%2F") || strings.Contains(err.Error(), "--") {
			t.Errorf("password %s: got %v, want advice to percent-encode it, without a flag", password, err)
		}
	}
}
