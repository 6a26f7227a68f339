package sqldb

import (
	"database/sql/driver"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

type ownDriver struct{ driver.Driver }

func TestDriversOfOtherDatabasesAreRefused(t *testing.T) {
	if own := packageOf(&ownDriver{}); !strings.HasSuffix(own, "/sqldb") || packageOf(ownDriver{}) != own {
		t.Errorf("the package of a driver is %q", own)
	}

	defer request.TestMode.Store(false)
	for importPath, unsupported := range map[string]bool{
		"github.com/mattn/go-sqlite3":            true,
		"modernc.org/sqlite":                     true,
		"github.com/sijms/go-ora/v2":             true,
		"github.com/jackc/pgx/v5/stdlib":         false,
		"github.com/XSAM/otelsql":                false,
		"github.com/example/go-oracle-of-delphi": false,
	} {
		for _, testMode := range []bool{false, true} {
			request.TestMode.Store(testMode)
			if err := checkDriver(importPath); (err != nil) != (unsupported && !testMode) {
				t.Errorf("%s, test mode %t: got the error %v", importPath, testMode, err)
			}
		}
	}
}
