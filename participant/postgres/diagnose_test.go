package postgres

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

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

// The advice about subtransactions needs both wal_level = logical and a physical standby. The agent's role has no
// privilege to monitor the server.
func TestStandbyOfALogicalServerIsFound(t *testing.T) {
	const lowerLevel = "ALTER SYSTEM SET wal_level = replica"
	p := exclusiveServer(t, map[string]string{"fsync": "off", "wal_level": "logical"})
	_, s := openStoreOn(t, p, Options{})
	admin := connect(t, p.AdminDSN("postgres"))

	// expect returns the finding, once the server has that many WAL senders.
	expect := func(senders int, level pb.Finding_Level) (found *pb.Finding) {
		t.Helper()
		eventually.NoError(t, func() error {
			if _, err := admin.Exec(within(t), "SELECT 1 / (count(*) = $1)::int FROM pg_stat_replication", senders); err != nil {
				return err
			}
			list, err := s.Diagnose(within(t))
			if err == nil {
				found = list[slices.IndexFunc(list, func(f *pb.Finding) bool { return f.GetSubject() == "subtransactions" })]
			}
			return err
		})
		if found.GetLevel() != level {
			t.Fatalf("got %v, want %s", found, level)
		}
		return found
	}

	// stream runs a command of the replication protocol, and leaves its connection open.
	stream := func(mode, name, command string) *pgconn.PgConn {
		config, err := pgconn.ParseConfig(p.AdminDSN("postgres"))
		must(t, err)
		config.RuntimeParams["replication"] = mode
		config.RuntimeParams["application_name"] = name
		conn, err := pgconn.ConnectConfig(within(t), config)
		must(t, err)
		t.Cleanup(func() { _ = conn.Close(t.Context()) })
		must(t, conn.Exec(within(t), command).Close())
		return conn
	}

	subscriber := stream("database", "subscriber", "CREATE_REPLICATION_SLOT changes TEMPORARY LOGICAL pgoutput")
	archiver := stream("true", "pg_receivewal", "IDENTIFY_SYSTEM")
	expect(2, pb.Finding_FINE)

	newStandby(t, p)
	if f := expect(3, pb.Finding_ADVICE); strings.Contains(f.GetMend(), lowerLevel) {
		t.Errorf("with a logical slot, the server would not start after this advice: %s", f.GetMend())
	}

	must(t, errors.Join(subscriber.Close(within(t)), archiver.Close(within(t))))
	if f := expect(1, pb.Finding_ADVICE); !strings.Contains(f.GetMend(), lowerLevel+", then restart") {
		t.Fatalf("the advice lacks the lower level: %s", f.GetMend())
	}

	do(t, admin, lowerLevel)
	must(t, errors.Join(p.Stop(), p.Restart(within(t))))
	_, s = openStoreOn(t, p, Options{}) // no cluster admits the restarted server to the first
	admin = connect(t, p.AdminDSN("postgres"))
	expect(1, pb.Finding_FINE)
}
