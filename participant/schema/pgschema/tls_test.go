package pgschema

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/dsn"
)

func TestAnotherMachineNeedsAChoiceAboutTLS(t *testing.T) {
	services := filepath.Join(t.TempDir(), "services")
	content := "[open]\nhost=canary\n[chosen]\nhost=canary\nsslmode=require\n[undecided]\nsslmode=prefer\n"
	if err := os.WriteFile(services, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		dsn, variable string
		isRefused     bool
	}{
		{"postgres://canary/bank", "", true},
		{"postgres://10.0.0.4/bank?sslmode=prefer", "", true},
		{"postgres://[fd00::4]/bank?sslmode=allow", "", true},
		{"postgres://canary/bank?sslmode=", "", true},
		{"postgres://localhost.canary/bank", "", true},
		{"postgres://127.0.0.1,canary/bank", "", true},
		{"postgres://localhost/bank?host=canary", "", true},
		{"postgresql+asyncpg://canary/bank?ssl=prefer", "", true},
		{"host=/run/postgresql,canary", "", true},
		{"host=canary password='sslmode=disable'", "", true},
		{"postgres:///bank", "PGHOST=canary", true},
		{"", "PGHOST=canary", true},
		{"postgres://canary/bank?sslmode=prefer", "PGSSLMODE=require", true},
		{"service=open", "", true},
		{"dbname=bank", "PGSERVICE=open", true},
		{"host=canary service=undecided", "PGSSLMODE=verify-full", true},

		{"postgres://canary/bank?sslmode=disable", "", false},
		{"postgres://canary/bank?sslmode=require", "", false},
		{"postgres://canary,10.0.0.4/bank?sslmode=verify-ca", "", false},
		{"host=/run/postgresql,canary sslmode=verify-full", "", false},
		{"postgres://canary/bank?sslrootcert=system", "", false},
		{"postgres://canary/bank?sslnegotiation=direct", "", false},
		{"postgresql+asyncpg://canary/bank?ssl=disable", "", false},
		{"postgres://canary/bank", "PGSSLMODE=disable", false},
		{"postgres://canary/bank", "PGSSLMODE=require", false},
		{"service=chosen", "", false},
		{"postgres://127.0.0.2,LocalHost,[::1],0.0.0.0/bank?sslmode=prefer", "", false},
		{"host=/run/postgresql,localhost", "PGHOST=canary", false},
		{"postgres:///bank", "", false},
	} {
		t.Run(c.dsn+" "+c.variable, func(t *testing.T) {
			t.Setenv("PGSSLMODE", "")
			t.Setenv("PGHOST", "")
			t.Setenv("PGSERVICEFILE", services)
			if name, value, isSet := strings.Cut(c.variable, "="); isSet {
				t.Setenv(name, value)
			}

			_, err := ParseDSN(c.dsn)
			if (err != nil) != c.isRefused || err != nil && (!errors.Is(err, dsn.ErrNoTLSChoice) || strings.Contains(err.Error(), "canary")) {
				t.Errorf("want a refusal: %t, got %v", c.isRefused, err)
			}
		})
	}
}

func TestMissingCAFileIsNoSyntaxError(t *testing.T) {
	_, err := ParseDSN("postgres://db/bank?sslmode=verify-full&sslrootcert=/missing/canary")
	if err == nil || !strings.Contains(err.Error(), "sslrootcert") || strings.Contains(err.Error(), "canary") {
		t.Errorf("want an error about the file, without its name, got %v", err)
	}
}
