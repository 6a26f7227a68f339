package postgres

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Diagnose reports a missing synchronous standby, which blocks every PREPARE.
func TestMissingStandbyIsFound(t *testing.T) {
	p := exclusiveServer(t, fast)
	_, s := openStoreOn(t, p, Options{})
	admin := connect(t, p.AdminDSN("postgres"))
	for names, missing := range map[string]string{"": "", "nobody": "0 of 1", "ANY 2 (a, b, c)": "0 of 2"} {
		do(t, admin, fmt.Sprintf("ALTER SYSTEM SET synchronous_standby_names = '%s'", names), "SELECT pg_reload_conf()")
		eventually.NoError(t, func() error {
			list, err := s.Diagnose(within(t))
			if err != nil {
				return err
			}
			for _, f := range list {
				broken := f.GetLevel() == pb.Finding_BROKEN && strings.Contains(f.GetMessage(), missing)
				if f.GetSubject() == "synchronous standbys" && broken == (missing != "") {
					return nil
				}
			}
			return fmt.Errorf("%q: %v", names, list)
		})
	}
}
