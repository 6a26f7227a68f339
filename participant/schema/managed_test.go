package schema_test

// These tests imitate managed services, as their vendors document them.

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	driver "github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// After a failover of Aurora, the writer's address may lead to a reader, which has innodb_read_only but not read_only.
func TestAuroraReaderIsNotAPrimary(t *testing.T) {
	d, writer := newMySQL(t), myServer
	must(d, d.setup())

	var address atomic.Value
	address.Store(writer.Address())
	driver.RegisterDialContext("endpoint", func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", address.Load().(string))
	})
	defer driver.DeregisterDialContext("endpoint")
	store, err := mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: strings.Replace(d.dsn(d.options.AgentUser), "@tcp(", "@endpoint(", 1)})
	must(d, err)
	defer store.Close()
	branchtest.Admit(d, store, branchtest.Binding)

	must(d, writer.Stop())
	reader, err := writer.Clone(d.Context(), "--innodb-read-only")
	must(d, writer.Restart(d.Context()))
	must(d, err)
	defer reader.Close()
	address.Store(reader.Address())
	myServer = reader
	defer func() { myServer = writer }()

	found, err := store.(agent).ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: true})
	if err != nil || len(found.GetInstances()) > 0 {
		d.Errorf("the agent offers the reader to the cluster: %v, %v", found, err)
	}
	d.openFails("read-only")
	d.mentions(d.setup(), "use the DSN of the primary")

	session := d.connect(d.name)
	d.want(session, d.protectedReads("'serializable'"), "")
	branch, err := d.receipt(session, beginBranch(1))
	must(d, err)
	d.mentions(d.try(session, "XA START "+xid(branch), "CALL $.mark_branch(true)"), "YC002", "a read-only replica")
}
