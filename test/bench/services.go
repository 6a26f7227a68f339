package main

import (
	"context"
	"database/sql"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// withServices is the application in the folder spring as two services, with Concordat.
const withServices = "Concordat"

// throughServices is the condition of the checkout through services. Without a delay, the CPU is the limit.
func throughServices(roundTrip time.Duration) string {
	if roundTrip == 0 {
		return "services, CPU-bound"
	}
	return over("services", roundTrip)
}

// serviceHeap is an option for each of the nine JVMs, which by default could each take a quarter of the memory.
const serviceHeap = "-Xmx1g"

var serviceRoundTrips = append(slices.Clone(roundTrips), 0)

// services compares Concordat with Seata in a checkout through two services. The service for sales begins the transaction,
// and calls that of the warehouse once. Each has its own database, on a server of its own.
func services(ctx context.Context, b *bench) {
	link := b.newLink(ctx)
	spring := b.newSpring(ctx, usualCallers, serviceHeap)
	spring.poolSize = 2 * usualCallers // in XA mode, Seata's second phase borrows a connection too

	apps := []*application{spring.startServicesWithConcordat(ctx)}
	if !b.Brief {
		apps = append(apps, spring.startServicesWithSeata(ctx)...)
	}
	logCompilers := b.warmUpCompilers(ctx, apps, 2*b.CompilerWarmup, checkout)

	for round := range b.Rounds {
		for _, roundTrip := range serviceRoundTrips {
			b.turn(round)
			for i := range apps {
				a := apps[(i+round)%len(apps)]
				link.setRoundTrip(ctx, roundTrip, a.nodes())
				b.measure(ctx, a.running(checkout, accounts), throughServices(roundTrip), usualCallers, 4*b.Duration)
			}
		}
	}

	logCompilers()
	link.setRoundTrip(ctx, 0, nil)
	for _, a := range apps {
		auditCheckouts(ctx, a)
	}
}

func (s spring) startServicesWithConcordat(ctx context.Context) *application {
	servers := [2]*server{s.postgres(), s.postgres()}
	c, dsns := s.startLedgersOn(ctx, servers, accounts)
	sys := c.system(withServices, joinPIDs(servers[0].processes, servers[1].processes))
	a := s.startServices(ctx, sys, dsns, s.openShop(ctx, servers[0], dsns), "concordat", c.environment())
	c.changeLeader(ctx)
	return a
}

// startServices starts the two services with the profile of a coordinator, and further options for their JVMs.
func (s spring) startServices(ctx context.Context, sys *system, dsns [2]string, pools [2]*sql.DB, profile string, env []string, options ...string) *application {
	address := s.freeAddresses(1)[0]
	command := func(service, option string) []string {
		own := []string{"-Dspring.profiles.active=" + profile + "," + service, "-Dspring.application.name=" + service, option}
		return s.command(dsns, slices.Concat(options, own)...)
	}

	warehouse := s.launch(sys.name+", warehouse", command("warehouse", fmt.Sprint("-Dserver.port=", netip.MustParseAddrPort(address).Port())), env)
	awaitListener(ctx, warehouse, address)
	sys.applications = []int{warehouse.PID()}
	return s.startApplication(ctx, sys, pools, s.callers, command("sales", "-Dbench.warehouse=http://"+address), env)
}

// awaitListener waits until a JVM accepts connections. Several may be starting at once.
func awaitListener(ctx context.Context, p *localcluster.Process, address string) {
	untilWithin(ctx, 5*startTimeout, p.Name+" listens", func(ctx context.Context) (bool, error) {
		check(p.Crashed())
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return false, err
		}
		return true, conn.Close()
	})
}

// servicesTable shows Concordat's throughput as a multiple of Seata's.
func (r *results) servicesTable() (table string) {
	for _, roundTrip := range serviceRoundTrips {
		condition := throughServices(roundTrip)
		xa, at := r.rates(withServices, withSeataXA, condition), r.rates(withServices, withSeataAT, condition)
		if len(xa) > 0 {
			table += fmt.Sprintf("| %s | %s | %s |\n", condition, withConfidence(xa), withConfidence(at))
		}
	}
	if table == "" {
		return ""
	}
	return "| Concordat's throughput (95 % confidence) | relative to XA mode | relative to AT mode |\n|---|---:|---:|\n" + table + r.measuredRoundTrips()
}
