package failover

import (
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// A planned switchover loses nothing.
func switchover(s *system) {
	s.switchover()
	s.follow()
	s.wantNoLoss()
}

// The primary crashes, and starts again on its own data.
func restart(s *system) {
	s.crash()
	s.restart()
	s.wantNoLoss()
}

// The primary crashes, and the replica takes over.
func crash(s *system) {
	s.failOver()
	if s.synchronous {
		s.wantNoLoss()
	} else {
		s.wantTheTruth()
	}
}

// The same with a replica that lags.
func lag(s *system) {
	s.fallBehind()
	s.failOver()
	s.wantLossUnlessSynchronous()
}

func (s *system) failOver() {
	s.crash()
	s.promote()
	s.follow()
}

// fallBehind stalls the replica. With asynchronous replication it then lacks transfers of both kinds. With synchronous
// replication, it returns when a transfer of each kind has failed or committed meanwhile.
func (s *system) fallBehind() {
	s.t.Helper()
	s.stall()
	if !s.synchronous {
		s.awaitCommits()
		return
	}

	var transfers sync.WaitGroup
	for _, kind := range transferKinds {
		transfers.Go(func() { s.request(kind, s.bank, concordat.WithTimeout(time.Second), concordat.WithMaxRetries(0)) })
	}
	transfers.Wait()
}

// A replica that lags takes over while the primary stays up. An application that is still connected to the former
// primary commits nothing, neither before the new one is admitted nor after.
func formerPrimary(s *system) {
	stale := s.wrapped(s.kind(), s.dsn(s.primary()))
	s.fallBehind()
	s.promote()
	s.follow()

	if s.synchronous { // the former primary confirms no write
		s.wantNoLoss()
		return
	}
	list := s.awaitLoss()
	s.wantReceiptRefused(stale)
	s.accept()
	s.awaitCommits()
	s.wantReceiptRefused(stale)
	s.wantExactly(list)
}

// The primary's disk is replaced by an earlier snapshot. The server keeps its address and all that identifies it.
func snapshot(s *system) {
	restore := s.snapshot()
	s.awaitCommits()
	restore()
	s.wantLoss()
}

// The leader is killed after it has logged a new epoch, and before the check has a result.
func leaderKilled(s *system) {
	s.fallBehind()
	s.crash()

	// The check needs the database, so it cannot end while each message of the agents waits here.
	checking := make(chan struct{})
	killed := make(chan struct{})
	begin := sync.OnceFunc(func() { close(checking) })
	end := sync.OnceFunc(func() { close(killed) })
	defer end()
	filter(s.agents, func([]byte) bool {
		if d, _ := s.tryDatabase(); d.GetEpoch() > s.epoch {
			begin()
			<-killed
		}
		return true
	})
	s.promote()
	s.follow()
	select {
	case <-checking:
	case <-time.After(2 * cluster.Patience):
		s.t.Fatalf("no check begins: %v", s.database())
	}

	leader := s.MustLead()
	if d := s.database(); !s.synchronous && (d.GetAdmitted() || d.GetLostCommits() > 0) {
		s.t.Fatalf("the check has ended too early: %v", d)
	}
	s.Kill(leader.Process)
	filter(s.agents, nil)
	end()

	s.MustLead()
	s.Restart(leader.Process) // or doctor would fail for that reason
	s.wantLossUnlessSynchronous()
}

// The database fails over together with the leader. The new leader must find that out although it defers its first survey.
func withTheLeader(s *system) {
	s.fallBehind()
	leader := s.MustLead()
	s.crash()
	s.promote()
	s.Kill(leader.Process)
	s.follow()

	// A request about the participants would end the deferral, so only the log may be watched.
	next := s.MustLead()
	eventually.True(s.t, "the new leader has found the new server", func() bool {
		return strings.Contains(next.Tail(1<<20), "has restarted or failed over")
	})
	s.Restart(leader.Process) // or doctor would fail for that reason
	s.wantLossUnlessSynchronous()
}

// Branches that are decided and still prepared on the primary commit on the replica.
func undelivered(s *system) {
	s.settle()
	delivered := s.commitWithoutBank()
	s.switchover()
	s.follow()
	delivered()
	s.startLoad()
	s.wantNoLoss()
}

// If the replica lacks them, they are lost commits like those that had finished.
func undeliveredAndLost(s *system) {
	s.settle()
	s.stall()
	delivered := s.commitWithoutBank()
	s.failOver()
	delivered()
	s.startLoad()
	s.wantLoss()
}

var commitOfBranch = regexp.MustCompile(`(?i)COMMIT PREPARED|XA COMMIT`)

// commitWithoutBank commits a transfer of each kind in books, while no commit of a branch reaches bank. deliver ends that.
func (s *system) commitWithoutBank() (deliver func()) {
	s.t.Helper()
	filter(s.addresses(), func(message []byte) bool { return !commitOfBranch.Match(message) })
	var transfers sync.WaitGroup
	for _, kind := range transferKinds {
		before := len(s.ledger(s.directBooks))
		transfers.Go(func() { s.request(kind, s.bank, concordat.WithTimeout(cluster.Patience)) })
		eventually.True(s.t, "books has the "+kind+" transfer", func() bool { return len(s.ledger(s.directBooks)) > before })
	}
	if prepared := s.prepared(s.kind(), s.admin()); len(prepared) != len(transferKinds) {
		s.t.Fatalf("want a prepared branch of each kind, got %v", prepared)
	}

	return func() {
		filter(s.addresses(), nil)
		transfers.Wait()
	}
}

// All nodes and agents are down during a switchover, so none has seen the former primary since its own start.
func allRestarted(s *system) {
	s.killConcordat()
	s.switchover()
	s.follow()
	s.restartConcordat()
	s.wantNoLoss()
}

// The same during a failover that loses commits.
func allRestartedAfterLoss(s *system) {
	s.fallBehind()
	s.killConcordat()
	s.failOver()
	s.restartConcordat()
	s.wantLoss()
}

// The address moves under load, and the agents' connections to the former primary keep working. What they commit there
// until the cluster notices is named.
func openConnections(s *system) {
	s.promote()
	s.awaitCommits()
	s.followLikeDNS()
	s.wantLoss()
}

// The same while the database is idle, so that nothing is lost. Interactive transfers then arrive at the new primary,
// and the cluster hears of them only by their Releases.
func idle(s *system) {
	s.settle()
	eventually.True(s.t, "the agents make no new connections", func() bool {
		return !slices.ContainsFunc(s.agents, func(a *address) bool { return a.sinceLastConnection() < 3*time.Second })
	})
	s.catchUp()
	s.promote()
	s.followLikeDNS()

	eventually.NoError(s.t, func() error { return s.request(interactive, s.bank).Err })
	s.t.Logf("the first transfer has committed %.1f s after the address moved", time.Since(s.moved).Seconds())
	s.startLoad()
	s.wantAllTransfers()
}

// The primary stops answering, and closes no connection, as when its packets are dropped.
func silentPrimary(s *system) {
	s.stall() // MariaDB's replica would wait a minute to say goodbye to a silent primary
	s.group.(plainGroup).pause()
	s.promote()
	s.followLikeDNS()
	s.wantNoLoss()
}

// With accept-lost-commits, commits continue after a loss without a command, and the loss is named all the same.
func setting(s *system) {
	s.fallBehind()
	s.failOver()
	s.wantExactly(s.awaitLoss())
	s.reportPause()
}

// A crash needs no operator, even if the outage is longer than the retention.
func longOutage(s *system) {
	s.crash()
	s.outliveRetention()
	s.restart()
	s.wantNoLoss()
}

// outliveRetention waits until the cluster has forgotten a new commit in books, and so has had the time to forget all
// earlier ones.
func (s *system) outliveRetention() {
	s.t.Helper()
	commit := func() (id string, err error) {
		result, err := s.client.Submit(within(s.t), []concordat.Branch{workload.SQLBranch(books, fmt.Sprint("UPDATE account SET balance = balance + 1 WHERE id = ", accounts))})
		return result.ID, err
	}
	var id string
	eventually.NoError(s.t, func() (err error) {
		id, err = commit()
		return err
	})
	s.awaitForgotten(id)
}

func (s *system) awaitForgotten(id string) {
	s.t.Helper()
	eventually.True(s.t, "the cluster forgets "+id, func() bool {
		_, err := s.client.Get(within(s.t), id)
		return errors.Is(err, concordat.ErrNotFound)
	})
}

// A snapshot is older than the retention. The cluster says that it cannot tell, and the setting does not cover that.
func cannotTell(s *system) {
	s.settle() // a branch that is prepared in the snapshot would need an operator too
	restore := s.snapshot()
	taken := time.Now()
	s.startLoad()
	s.awaitCommits()
	s.settle()
	s.awaitForgotten(s.work.Matching(func(r request) bool { return r.Kind == submitted && r.Err == nil && r.Begun.After(taken) })[0].ID)
	restore()

	d := s.awaitCheck()
	if !d.GetCannotTell() || d.GetAdmitted() || d.GetCannotTellSince().AsTime().After(taken) {
		s.t.Fatalf("the snapshot is of %s, and the cluster says: %v", taken, d)
	}
	if alert := s.awaitAlert(lostCommits); !strings.Contains(alert.GetSummary(), "cannot tell") {
		s.t.Errorf("the alert does not say that the cluster cannot tell: %v", alert)
	}
	s.wantRefused()

	s.accept()
	s.startLoad()
	s.awaitCommits()
	lost := s.audit()
	for _, c := range s.listLostCommits() {
		if _, ok := lost[c.ID]; !ok {
			s.t.Errorf("the cluster calls %v lost, but bank has it", c)
		}
	}
	if len(s.listLostCommits()) > 0 {
		s.run("participants", "lost-commits", bank, "--acknowledge")
	}
	s.wantWorking()
}

// An accepted loss stays on the list through a restart of all nodes, the retention, and the next instance, which it
// does not block.
func listSurvives(s *system) {
	s.fallBehind()
	s.failOver()
	list := s.awaitLoss()
	s.accept()
	s.awaitCommits()

	s.killConcordat()
	s.restartConcordat("CONCORDAT_RETENTION=1s")
	s.outliveRetention()

	s.crash()
	s.restart()
	s.wantExactly(list)
}

// An application is connected to a writable copy by mistake.
func copyPreparesNothing(s *system) {
	s.settle() // so that the copy inherits no prepared branch
	address, admin := s.group.(plainGroup).detach()
	s.startLoad()

	s.wantConflict(s.wrapped(s.kind(), s.dsn(address)))
	s.wantNothingPrepared(admin)
	s.wantAllTransfers()
	s.wantSameEpoch()
}

func (s *system) wantNothingPrepared(admin *sql.DB) {
	s.t.Helper()
	if prepared := s.prepared(s.kind(), admin); len(prepared) > 0 {
		s.t.Errorf("the copy has prepared %v", prepared)
	}
}

func (s *system) wantSameEpoch() {
	s.t.Helper()
	if d := s.database(); d.GetEpoch() != s.epoch || !d.GetAdmitted() {
		s.t.Errorf("the primary was admitted in epoch %d, and now the cluster says: %v", s.epoch, d)
	}
}

// The address of one agent leads to a writable copy. It is the leader's own agent, which the leader prefers.
func wrongAddress(s *system) {
	s.settle()
	address, admin := s.group.(plainGroup).detach()
	inCopy := open(s.t, s.kind(), s.dsn(address))
	before := len(s.ledger(inCopy))

	wrong := s.agents[slices.Index(s.Nodes, s.MustLead())]
	wrong.move(address)
	wrong.disconnect()
	s.startLoad()
	s.awaitAlert(ambiguousPrimary)
	s.awaitCommits()

	s.wantNothingPrepared(admin)
	if after := len(s.ledger(inCopy)); after != before {
		s.t.Errorf("the copy had %d transfers, and now has %d", before, after)
	}

	wrong.move(s.target)
	wrong.disconnect()
	s.wantAllTransfers()
	s.wantSameEpoch()
}

// The address of one agent leads to a writable copy. The other agents are away, and the leader changes meanwhile.
func wrongAddressNewLeader(s *system) {
	s.settle()
	address, admin := s.group.(plainGroup).detach()
	wrong, takeAway := s.misleadOneAgent(address)
	s.startLoad()
	s.awaitAlert(ambiguousPrimary)
	s.awaitCommits()

	bringBack := takeAway()
	leader := s.MustLead()
	s.Kill(leader.Process)
	s.MustLead()
	s.Restart(leader.Process)
	eventually.True(s.t, "the new leader has judged the copy", func() bool {
		return strings.Contains(s.alert(ambiguousPrimary).GetSummary(), "may be a copy") || s.database().GetEpoch() != s.epoch
	})
	s.wantSameEpoch()

	bringBack()
	s.awaitCommits()
	s.wantNothingPrepared(admin)

	wrong.move(s.target)
	wrong.disconnect()
	s.wantAllTransfers()
	s.wantSameEpoch()
}

// misleadOneAgent leads one agent to a server: that of the first node, or a second separate one. takeAway cuts the
// other nodes off from the database, or stops the first separate agent, which then leaves the registry.
func (s *system) misleadOneAgent(server string) (wrong *address, takeAway func() (bringBack func())) {
	if right := s.Participants[bank]; right != nil {
		wrong = newAddress(s.t, server)
		args := []string{"agent", s.kind(), "--name", bank, "--allow-sql", "--listen", "127.0.0.1:0", "--nodes", strings.Join(s.Addresses(), ",")}
		cluster.Run(s.t, "wrong", cluster.Program("concordat"), args, "CONCORDAT_DSN="+s.dsn(wrong.String()))
		return wrong, func() func() {
			must(s.t, right.Stop(cluster.Patience))
			return func() { s.Restart(right.Process) }
		}
	}

	wrong, others := s.agents[0], s.agents[1:]
	wrong.move(server)
	wrong.disconnect()
	return wrong, func() func() {
		filter(others, func([]byte) bool { return false })
		return func() { filter(others, nil) }
	}
}

// Two agents reach a promoted replica, and the third still reaches the primary, which keeps committing. The operator
// chooses the replica. The check then finds a loss, which the choice has not accepted.
func twoPrimaries(s *system) {
	former := s.database().GetInstance()
	s.promote()
	leader := slices.Index(s.Nodes, s.MustLead())
	for _, a := range []*address{s.agents[leader], s.agents[(leader+1)%len(s.agents)]} {
		a.move(s.entrance())
		a.disconnect()
	}
	alert := s.awaitAlert(ambiguousPrimary)
	s.awaitCommits()
	s.wantSameEpoch()

	// The alert names both instances. They are copies, so their names start alike.
	data, _, _ := strings.Cut(former, "/")
	named := regexp.MustCompile(regexp.QuoteMeta(data)+`/[\w.:-]*\w`).FindAllString(alert.GetSummary()+" "+alert.GetAction(), -1)
	named = slices.DeleteFunc(named, func(name string) bool { return name == former })
	if len(named) == 0 {
		s.t.Fatalf("the alert names no instance but %s: %v", former, alert)
	}
	if out, err := s.try("participants", "accept", bank, "--instance", named[0]); err != nil && !strings.Contains(out, "may lack commits") {
		s.t.Fatal(err)
	}
	s.awaitCheck()

	s.follow()
	s.wantLoss()
}

// With synchronous replication, a prepare of either kind waits for the standby, although synchronous_commit is local
// and nothing was declared to Concordat.
func prepareWaits(s *system) {
	standby := s.group.(*postgresGroup).other
	for _, kind := range transferKinds {
		s.settle()
		must(s.t, standby.Pause())
		var ended atomic.Pointer[request]
		go func() { ended.Store(new(s.request(kind, s.bank, concordat.WithTimeout(cluster.Patience)))) }()

		eventually.True(s.t, "the prepare of the "+kind+" transfer waits for the standby", func() bool {
			if r := ended.Load(); r != nil {
				s.t.Fatalf("the %v has ended without the standby", r)
			}
			return len(query(s.t, s.admin(), "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ILIKE '%PREPARE TRANSACTION%'")) > 0
		})
		must(s.t, standby.Resume())
		eventually.True(s.t, "the transfer ends", func() bool { return ended.Load() != nil })
		must(s.t, ended.Load().Err)
	}

	s.startLoad()
	s.failOver()
	s.wantNoLoss()
}

func bothHosts(g group) string {
	return g.dsn(g.primary()+","+g.(*postgresGroup).other.Address()) + "?target_session_attrs=read-write"
}

// No address moves: the connection string lists both servers. The former primary, which it lists first, comes back as
// a primary without a standby, and the agents have to connect again.
func multiHost(s *system) {
	g := s.group.(*postgresGroup)
	s.crash()
	s.promote()
	s.wantNoLoss()

	s.epoch = s.database().GetEpoch()
	s.bank = s.wrapped(s.kind(), s.dsn(s.primary())) // the application's own choice of a server is not tested
	s.plain = open(s.t, s.kind(), s.dsn(s.primary()))
	must(s.t, g.other.Restart(within(s.t)))
	execute(s.t, s.admin(), "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '"+g.database+"'")
	s.startLoad()
	s.awaitCommits()
	if lost := s.audit(); len(lost) > 0 {
		s.t.Errorf("bank lacks %v", lost)
	}
	s.wantSameEpoch()
}

// All of Patroni is stopped and started. It starts the primary as a standby, and promotes it.
func cleanStop(s *system) {
	g := s.group.(*patroniGroup)
	s.settle() // in synchronous mode, a shutdown waits for the standby
	must(s.t, g.other.Stop(cluster.Patience))
	must(s.t, g.current.Stop(cluster.Patience))
	s.startLoad()
	g.startMembers()
	s.wantNoLoss()
}

// A switchover that closes no connection of the agents: the former primary only becomes read-only. A transaction that
// had already written may still be prepared there.
func readOnly(s *system) {
	execute(s.t, s.admin(), "SET GLOBAL read_only = ON")
	s.catchUp()
	s.promote()
	s.followLikeDNS()
	s.wantTheTruth()
}

// A replica becomes the primary before it has applied its relay log. The commits are lost only until it has.
// The check commits the branches that it finds prepared, so their XA COMMIT in the relay log must be skipped.
func stillApplying(s *system) {
	g := s.group.(*mysqlGroup)
	eventually.True(s.t, "the replica stops between a prepare and its commit", func() bool {
		execute(s.t, g.other.Admin(), "START REPLICA SQL_THREAD")
		g.catchUp()
		execute(s.t, g.other.Admin(), "STOP REPLICA SQL_THREAD")
		return len(s.prepared(s.kind(), g.other.Admin())) > 0
	})
	s.awaitCommits()
	s.settle()
	g.awaitReceived()

	s.crash()
	g.makeWritable()
	s.follow()
	s.awaitLoss()

	s.t.Logf("%d repeated commits were skipped", g.applyRestOfRelayLog())
	s.awaitDatabase("the replica is admitted", (*pb.DatabaseInfo).GetAdmitted)
	s.startLoad()
	s.wantAllTransfers()
}

// OPTIMIZE TABLE creates each table anew, also Concordat's own. That is no new instance, and no obstacle to the next.
func optimize(s *system) {
	s.settle() // it would wait for prepared branches
	for _, table := range query(s.t, s.admin(), "SELECT concat(table_schema, '.', table_name) AS name FROM information_schema.tables "+
		"WHERE table_type = 'BASE TABLE' AND table_schema NOT IN ('mysql', 'sys', 'performance_schema')") {
		execute(s.t, s.admin(), "OPTIMIZE TABLE "+table["name"])
	}
	s.startLoad()
	s.awaitCommits()
	s.wantSameEpoch()

	restart(s)
}

// MariaDB derives @@server_uid from its port and its MAC address, so a new pod on the same volume has another.
func serverUID(s *system) {
	g := s.group.(*mysqlGroup)
	before := value(s.t, s.admin(), "@@server_uid")
	must(s.t, g.current.Stop())
	g.current = clone(s.t, g.current)
	if value(s.t, s.admin(), "@@server_uid") == before {
		s.t.Fatal("@@server_uid has not changed")
	}

	s.follow()
	s.wantNoLoss()
}
