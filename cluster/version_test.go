package cluster

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func (c *testCluster) awaitMaxVersion() {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "the highest cluster version", func() bool {
		return !slices.ContainsFunc(c.others(nil), func(n *testNode) bool { return n.replica.Version() != fsm.MaxVersion })
	})
}

func TestNewClusterReachesTheHighestVersionAtOnce(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		c.awaitMaxVersion()
		if led := time.Since(c.leader().replica.leading.Load().start); led > negotiateEvery/4 {
			t.Errorf("it took %s", led)
		}
	})
}

// The entry that raises the version carries the leader's audit log, which here is far larger than any other command.
func TestRaisingTheVersionMakesAuditLogsEqual(t *testing.T) {
	const records = 2000
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		c.start(c.nodes...)
		c.bootstrap()
		absent := c.nodes[2]
		c.kill(absent)
		time.Sleep(waitLimit)
		synctest.Wait()
		leader := c.leader()
		if version := leader.replica.Version(); version != 1 {
			t.Fatalf("the cluster has version %d, although a member is down", version)
		}

		machine := leader.replica.machine
		machine.mu.Lock()
		for i := range records {
			machine.state.AddAudit(1, &fsmpb.Audit{Id: fmt.Sprint(i), Request: strings.Repeat("x", fsm.MaxAuditRequestBytes)})
		}
		machine.mu.Unlock()

		c.start(absent)
		c.awaitMaxVersion()
		c.converged()

		c.kill(absent) // it replays the entry from its disk
		c.start(absent)
		c.replicate("y")
		absent.replica.View(func(m *fsm.Machine) {
			if got, _ := m.Audit(0, 2*records); len(got) != records {
				t.Errorf("%d records, want %d", len(got), records)
			}
		})
	})
}

// The command that raises the version would erase a record that is logged after the command was built.
func TestRaisingTheVersionKeepsQueuedAuditRecords(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		record := func(id string) {
			p.enqueue(&fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: &fsmpb.Audit{Id: id}}}, 0, func(fsm.Result, error) {})
			p.busy()
		}
		record("in flight")
		record("before")
		raised := make(chan error, 1)
		go func() {
			_, err := p.proposeFromState(t.Context(), func() *fsmpb.Command { return p.machine.RaiseVersionCommand(fsm.MaxVersion) })
			raised <- err
		}()
		p.busy()
		record("after")

		for p.busy() {
			p.gate <- nil
		}
		p.want("[1 1 2]", raised)
		if records, _ := p.machine.Audit(0, 10); len(records) != 3 || p.machine.Version() != fsm.MaxVersion {
			t.Errorf("%d records in version %d", len(records), p.machine.Version())
		}
	})
}
