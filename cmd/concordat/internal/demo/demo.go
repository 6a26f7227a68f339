// Package demo implements 'concordat demo', which shows that a failover loses no transaction. Run starts a cluster
// as child processes, books flights at three participants, kills the leader, and audits the participants' data. If
// the user opens the console, the bookings and audits continue, and its buttons cause further faults.
package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	clients = 8
	// bookFor is how long the clients book before the leader is killed, and again after it was restarted.
	bookFor = 3 * time.Second
	// startTimeout allows for starting six processes on a busy machine.
	startTimeout = 3 * time.Minute
	// stepTimeout bounds the failover and the audit.
	stepTimeout = time.Minute
	// downtime is how long a process that the user has killed stays down.
	downtime = 10 * time.Second
)

// Options holds the flags of 'concordat demo'.
type Options struct {
	Binary string // the concordat program
	Keep   bool   // leave everything running until ctx ends
}

// scenario runs the steps of the demo and prints each one.
type scenario struct {
	*cluster
	Options
	out      io.Writer
	cancel   context.CancelFunc // called when a write to out fails, for example on a closed pipe
	printing sync.Mutex         // the console prints links at any time
	controls *controls
}

func (s *scenario) printf(format string, args ...any) {
	s.printing.Lock()
	defer s.printing.Unlock()
	if _, err := fmt.Fprintf(s.out, format+"\n", args...); err != nil {
		s.cancel()
	}
}

// Run books flights, kills the leader and audits the bookings, printing each step to out. It returns an error
// if a step fails or an invariant is violated.
func Run(ctx context.Context, out io.Writer, o Options) error {
	dir, err := os.MkdirTemp("", "concordat-demo-")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s := &scenario{Options: o, out: out, cancel: cancel}
	err = s.run(ctx, dir)
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	} else if err != nil && s.cluster != nil {
		s.printf("\nData and logs are kept in %s", dir)
		return err
	}
	return errors.Join(err, os.RemoveAll(dir))
}

func (s *scenario) run(ctx context.Context, dir string) (err error) {
	s.printf("Starting three Concordat nodes, and three services that each keep their own data.\n" +
		"One node, the leader, decides which transactions commit. The followers keep copies of its decisions.")
	start, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if s.cluster, err = startCluster(start, s.Options, dir); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	if err := s.printProcesses(ctx); err != nil {
		return err
	}
	s.controls = &controls{cluster: s.cluster, audit: liveAudit{cluster: s.cluster}}
	page, err := node.ServeConsole(node.ConsoleConfig{Client: s.client, Demo: s.controls, PrintLink: func(link string) {
		s.printf("\nConsole: %s\nOpen it to keep the demo running and to cause failures yourself.", link)
	}})
	if err != nil {
		return err
	}
	defer page.Close()
	results, err := s.failover(ctx)
	if err != nil {
		return err
	}
	if err := s.audit(ctx, results); err != nil || !s.Keep && !s.controls.opened.Load() {
		return err
	}
	if err := s.printCommands(ctx); err != nil {
		return err
	}
	stop := s.controls.start(ctx)
	defer stop()
	return s.supervise(ctx)
}

func (s *scenario) printProcesses(ctx context.Context) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	about := map[string]string{
		"n1": "follower", "n2": "follower", "n3": "follower",
		seats: "free seats per flight", payments: "customer accounts", profiles: "customer trips",
	}
	about[leader.name] = "leader"
	for _, p := range s.processes {
		s.printf("  %-8s  pid %-7d  %-15s  %s", p.name, p.PID(), p.address, about[p.name])
	}
	return nil
}

// failover kills and restarts the leader while clients book flights.
func (s *scenario) failover(ctx context.Context) ([]result, error) {
	s.printf("\n%d clients book flights. A booking is one transaction: a seat, a payment and a trip, or nothing.", clients)
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	load := s.startLoad(ctx, clients)
	if err := retry.Sleep(ctx, bookFor); err != nil {
		return nil, err
	}
	s.printf("After %s: %s.", bookFor, summarize(load.results()))

	former, err := s.killLeader(ctx, load)
	if err != nil {
		return nil, err
	}
	if err := former.restart(ctx); err != nil {
		return nil, err
	}
	s.printf("\n%s has been restarted. The clients book for another %s.", former.name, bookFor)
	if err := retry.Sleep(ctx, bookFor); err != nil {
		return nil, err
	}
	results := load.stop()
	s.printf("In total: %s.", summarize(results))
	return results, nil
}

// summarize formats the number of bookings with each outcome.
func summarize(results []result) string {
	committed := 0
	soldOut := 0
	failed := 0
	for _, r := range results {
		switch {
		case r.outcome == pb.Outcome_COMMIT:
			committed++
		case r.soldOut():
			soldOut++
		default:
			failed++
		}
	}
	text := fmt.Sprintf("%d committed", committed)
	if soldOut > 0 {
		text += fmt.Sprintf(", %d refused because the flight is sold out", soldOut)
	}
	if failed > 0 {
		text += fmt.Sprintf(", %d failed", failed)
	}
	return text
}

// audit prints the invariants and returns an error if one does not hold.
func (s *scenario) audit(ctx context.Context, results []result) error {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	invariants, err := s.check(ctx, results)
	if err != nil {
		return err
	}
	noAborts := invariant{rule: "No booking was aborted because of the failover."}
	for _, r := range results {
		if r.outcome == pb.Outcome_ABORT && !r.soldOut() {
			noAborts.violations = append(noAborts.violations, fmt.Sprintf("%s: %s", r.id, r.reason))
		}
	}
	invariants = append(invariants, noAborts)
	s.printf("\nAudit of all services and nodes:")
	violations := 0
	for _, v := range invariants {
		if len(v.violations) == 0 {
			s.printf("  ok     %s", v.rule)
			continue
		}
		violations += len(v.violations)
		s.printf("  WRONG  %s", v.rule)
		for _, text := range v.violations[:min(len(v.violations), 10)] {
			s.printf("           %s", text)
		}
	}
	if violations > 0 {
		return fmt.Errorf("the audit found violations: %d", violations)
	}
	s.printf("\nNo booking is half done. The failover lost nothing.")
	return nil
}

// printCommands prints commands that the user can try on the running cluster.
func (s *scenario) printCommands(ctx context.Context) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	mine := booking{id: "my-booking", customer: "c007", flight: "LH007", price: 107}
	program := shell.Quote(s.Binary)
	submit := program + " tx submit --id " + mine.id
	for _, name := range participants {
		submit += fmt.Sprintf(" \\\n    --branch '%s=%s'", name, s.stores[name].branch(mine))
	}
	s.printf("\nEverything stays up until you press Ctrl-C. Try in another terminal:\n")
	s.printf("  export CONCORDAT_NODES=%s %s=%s", strings.Join(s.nodes.Addresses(), ","), auth.Variable, shell.Quote(string(s.nodes.Credentials)))
	s.printf("  %s cluster status", program)
	s.printf("  # Book a flight. Each --branch is one service's part of the transaction.")
	s.printf("  %s", submit)
	s.printf("  %s tx explain %s", program, mine.id)
	s.printf("  %s kv get profiles booking/%s trips/%s", program, mine.id, mine.customer)
	s.printf("  kill -9 %d  # %s, the leader; it is restarted after %s\n", leader.PID(), leader.name, downtime)
	return nil
}

// supervise restarts processes that exit, until ctx is done. Those that the console has killed stay down.
func (s *scenario) supervise(ctx context.Context) error {
	for retry.Sleep(ctx, time.Second) == nil {
		for _, p := range s.processes {
			if !s.controls.exited(p) {
				continue
			}
			s.printf("%s has exited. Restarting it in %s.", p.name, downtime)
			if retry.Sleep(ctx, downtime) != nil {
				return nil
			}
			if err := p.restart(ctx); err != nil {
				return err
			}
			s.printf("%s has been restarted as pid %d.", p.name, p.PID())
		}
	}
	return nil
}
