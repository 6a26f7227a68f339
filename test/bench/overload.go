package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// A closed loop cannot overload a system, because its clients wait for each response. These experiments use an open
// loop. Its rate is a multiple of the system's capacity, which is its throughput in a closed loop just before.
//
// A backlog takes time to build up, so each figure comes from one long measurement instead of several short rounds.

const (
	capacityRate    = "capacity per second"
	shareOfCapacity = "share of the capacity committed"
	untilRecovered  = "s until recovered"
	unknownOutcomes = "unknown outcomes"

	normalLoad = 0.5    // times the capacity
	openEnded  = 30_000 // callers, which is enough for every transaction to start when it is due

	// A system has recovered once this share of the new transactions commits within this time.
	recoveredShare, promptCommit = 0.8, 2 * time.Second
)

// offeredLoads are the points of the chart, as multiples of the capacity.
var offeredLoads = []float64{0.5, 1, 2, 4}

func timesCapacity(factor float64) string { return fmt.Sprintf("%g times the capacity", factor) }

// overloaded is a cluster with two services, each of which has a bounded pool.
type overloaded struct {
	*cluster
	db      *server
	pools   [2]*sql.DB
	calls   [2]step
	unknown atomic.Int64
}

func (b *bench) startOverloaded(ctx context.Context, db *server) *overloaded {
	c, dsns := b.newTestbed("overload").startLedgers(ctx, db)
	o := &overloaded{cluster: c, db: db, pools: b.openPools(db, dsns)}
	for i, pool := range o.pools {
		pool.SetMaxOpenConns(usualCallers)
		wrapped := concordat.WrapDB(pool)
		o.calls[i] = b.serve(func(ctx context.Context, account uint64) error { return db.update(ctx, wrapped, i, account) })
	}
	return o
}

// A workload runs one transfer.
type workload func(ctx context.Context, o *overloaded, client *concordat.Client, account uint64) (concordat.Result, error)

func throughServices(ctx context.Context, o *overloaded, client *concordat.Client, account uint64) (concordat.Result, error) {
	return client.Transaction(ctx, func(ctx context.Context) error {
		return inOrder(func(i int) error { return o.calls[i](ctx, account) })
	}, withRetries)
}

func asPayloads(ctx context.Context, o *overloaded, client *concordat.Client, account uint64) (concordat.Result, error) {
	var branches []concordat.Branch
	for i, ledger := range ledgers {
		branches = append(branches, concordat.Branch{Participant: ledger, Payload: json.RawMessage(o.db.payload(i, account))})
	}
	return client.Submit(ctx, branches)
}

// overloadOf measures a workload on PostgreSQL, during a long spike and after a lost quorum.
func overloadOf(name string, transfer workload, replicas int) func(context.Context, *bench) {
	return func(ctx context.Context, b *bench) {
		o := b.startOverloaded(ctx, b.postgresWithSlots(recommendedSlots))
		o.measureIncidents(ctx, o.transfers(name, transfer, replicas))
	}
}

func overloadOfMySQL(ctx context.Context, b *bench) {
	o := b.startOverloaded(ctx, b.mySQL(ctx))
	o.measureSpike(ctx, o.transfers("one caller, MySQL", throughServices, 1), 10*b.Duration)
	transferred(ctx, o.pools)
}

// transfers returns a system that spreads a workload over several clients, as over the replicas of an application.
func (o *overloaded) transfers(name string, transfer workload, replicas int) *system {
	var clients []*concordat.Client
	for range replicas {
		clients = append(clients, o.library(o.Nodes...))
	}

	var started atomic.Uint64 // shared by concurrent loads, so that they too use the accounts in turn
	s := o.system(name, nil, o.db.processes, nil)
	s.do = func(ctx context.Context, _ int, _ uint64) error {
		_, err := transfer(ctx, o, clients[rand.N(replicas)], started.Add(1)%accounts)
		if errors.Is(err, concordat.ErrUnknownOutcome) {
			o.unknown.Add(1)
		}
		return err
	}
	return s
}

func (o *overloaded) measureIncidents(ctx context.Context, s *system) {
	o.measureSpike(ctx, s, 60*o.bed.Duration)

	outage := 20 * o.bed.Duration
	o.measureRecovery(ctx, s, fmt.Sprintf("no quorum for %g s", outage.Seconds()), func(float64) []*load {
		first, second := o.Nodes[o.leader], o.Nodes[(o.leader+1)%nodes]
		check(errors.Join(first.Kill(), second.Kill()))
		sleep(ctx, outage)
		check(errors.Join(first.Start(), second.Start()))
		return nil
	})
	transferred(ctx, o.pools)
}

// measureSpike raises the load to twice the capacity for some time.
func (o *overloaded) measureSpike(ctx context.Context, s *system, length time.Duration) {
	o.measureRecovery(ctx, s, fmt.Sprintf("twice the capacity for %g s", length.Seconds()), func(capacity float64) []*load {
		spike, cancel := context.WithTimeout(ctx, length)
		defer cancel()
		extra := startLoad(spike, s, openEnded, (2-normalLoad)*capacity)
		<-spike.Done()
		return []*load{extra}
	})
}

// measureRecovery runs the normal load during an incident, and until the system has recovered from it. The incident
// returns any loads that it has added.
func (o *overloaded) measureRecovery(ctx context.Context, s *system, condition string, incident func(capacity float64) []*load) {
	b := o.bed
	capacity := b.capacityOf(ctx, s)
	normal := startLoad(ctx, s, openEnded, normalLoad*capacity)
	defer normal.stop()
	sleep(ctx, 2*b.Duration)

	began := time.Now()
	loads := append(incident(capacity), normal)
	ended := time.Now()
	recovery := b.awaitRecovery(ctx, normal, normalLoad*capacity)

	var committed float64
	var slowest time.Duration
	for _, l := range loads {
		l.stop()
		committed += l.rateBetween(began, ended)
		slowest = max(slowest, l.longestCall())
	}
	s.drain(ctx)

	b.add(s.name, condition, capacityRate, capacity)
	b.add(s.name, condition, shareOfCapacity, committed/capacity)
	b.add(s.name, condition, untilRecovered, recovery.Seconds())
	b.add(s.name, condition, longest, milliseconds(slowest))
	b.add(s.name, condition, unknownOutcomes, float64(o.unknown.Swap(0)))
	logf("%s, %s: %.0f of %.0f/s, recovered after %s; the first error was %v", s.name, condition, committed, capacity, recovery, normal.err)
}

// capacityOf returns the throughput of a system in a closed loop.
func (b *bench) capacityOf(ctx context.Context, s *system) float64 {
	b.warmUp(ctx, s, sessions, 4*b.Duration)
	b.measure(ctx, s, clients(sessions), sessions, 10*b.Duration)
	rates := b.results.valuesOf(b.Tree, s.name, clients(sessions), perSecond)
	return rates[len(rates)-1]
}

// awaitRecovery returns the time from now until the first of three consecutive seconds whose transactions commit
// promptly. It fails after a minute.
func (b *bench) awaitRecovery(ctx context.Context, l *load, rate float64) (recovery time.Duration) {
	now := time.Since(l.began)
	for second := time.Duration(0); second < recovery+3*time.Second; second += time.Second {
		from, to := now+second, now+second+time.Second
		sleep(ctx, to+promptCommit-time.Since(l.began))
		check(ctx.Err())
		prompt := l.count(func(a answer) bool { return from <= a.due && a.due < to && a.ended-a.due <= promptCommit })
		if prompt < recoveredShare*rate {
			recovery = second + time.Second
		}
		if recovery > time.Minute {
			check(errors.New("the system has not recovered within a minute"))
		}
	}
	return recovery
}

// rateBetween returns how many operations succeeded per second in an interval.
func (l *load) rateBetween(from, to time.Time) float64 {
	ended := l.count(func(a answer) bool { return from.Sub(l.began) <= a.ended && a.ended < to.Sub(l.began) })
	return ended / to.Sub(from).Seconds()
}

func (l *load) count(matches func(answer) bool) (n float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.answers {
		if matches(a) {
			n++
		}
	}
	return n
}

// manyThreads is ten times Tomcat's default. With few threads, the server would limit the concurrency by itself.
const manyThreads = 2000

// overloadOfSpring measures the committed against the offered load, with Concordat and with Narayana's JDBC store.
func overloadOfSpring(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, manyThreads)
	spring.poolSize = usualCallers
	b.measureOfferedLoads(ctx, spring.startWithConcordat(ctx, b.postgresWithSlots(recommendedSlots)))

	db := b.postgresWithSlots(recommendedSlots)
	b.measureOfferedLoads(ctx, spring.startWithNarayana(ctx, db, withJDBCStore, jdbcStore(must(db.create(ctx)))))
}

func (b *bench) measureOfferedLoads(ctx context.Context, a *application) {
	b.warmUpCompiler(ctx, a)
	server := a.onAnyThread()

	for _, factor := range offeredLoads {
		capacity := b.capacityOf(ctx, a.system)
		length := 15 * b.Duration
		if factor == 2 { // as long as the spikes of the Go library
			length = 60 * b.Duration
		}
		l := startLoad(ctx, server, openEnded, factor*capacity)
		sleep(ctx, length)
		committed := l.rateBetween(l.began, time.Now())
		l.stop()

		b.add(a.name, timesCapacity(factor), commitRate, committed)
		b.add(a.name, timesCapacity(factor), shareOfCapacity, committed/capacity)
		b.add(a.name, timesCapacity(factor), longest, milliseconds(l.longestCall()))
	}

	a.drain(ctx)
	a.checkTransfers(ctx)
	check(a.process.Kill())
}

// onAnyThread returns a system that passes each transfer to a free thread, and rejects it if there is none.
func (a *application) onAnyThread() *system {
	free := make(chan int, len(a.connections))
	for thread := range a.connections {
		free <- thread
	}

	var started atomic.Uint64
	server := *a.system
	server.do = func(ctx context.Context, _ int, _ uint64) error {
		select {
		case thread := <-free:
			defer func() { free <- thread }()
			return a.do(context.WithoutCancel(ctx), thread, started.Add(1)) // a timeout would close the connection
		default:
			return errors.New("no thread is free")
		}
	}
	return &server
}
