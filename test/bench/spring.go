package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// withJava is the application in the folder spring, with Concordat.
const withJava = "Concordat, Java"

// springCost measures the application while the CPU is the limit: with Concordat, and with each of Narayana's logs.
func springCost(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, usualCallers)
	withShop := func(db *server, dsns [2]string) [2]*sql.DB {
		pools := b.openPools(db, dsns)
		createShop(ctx, pools)
		return pools
	}

	db := b.postgres()
	c, dsns := spring.startLedgers(ctx, db)
	apps := []*application{spring.startWithConcordat(ctx, c, db.processes, dsns, withShop(db, dsns))}
	var logs []narayanaLog
	if !b.Brief {
		db := b.postgres() // of its own, so that the agents' work does not count as Narayana's
		logs = b.narayanaLogs(ctx, db)
		for _, log := range logs {
			dsns := [2]string{db.createLedger(ctx, accounts), db.createLedger(ctx, accounts)}
			apps = append(apps, spring.startWithNarayana(ctx, log, db.processes, dsns, withShop(db, dsns)))
		}
	}

	compiled := map[*application]time.Duration{}
	for _, a := range apps {
		b.warmUpCompiler(ctx, a)
	}
	for _, a := range apps {
		compiled[a] = a.compileTime(ctx)
	}

	for round := range b.Rounds {
		b.turn(round)
		for _, kind := range []transaction{checkout, transfer} {
			for i := range apps {
				a := apps[(i+round)%len(apps)]
				b.measure(ctx, a.running(kind, accounts), string(kind), usualCallers, 2*b.Duration)
			}
		}
	}

	for _, a := range apps {
		logf("%s: %s: the JIT compiler took %s before the rounds, and %s in them", b.Tree, a.name, compiled[a], a.compileTime(ctx)-compiled[a])
		auditTransfers(ctx, a)
		auditCheckouts(ctx, a)
	}
	for i, log := range logs {
		log.audit(ctx, apps[1+i])
	}
}

// warmUpCompiler runs the application until its JIT compiler works less than a tenth of the time, or the limit has passed.
func (b *bench) warmUpCompiler(ctx context.Context, a *application) {
	limit := time.Now().Add(b.CompilerWarmup)
	run := func(callers int, d time.Duration) {
		b.warmUp(ctx, a.running(checkout, accounts), callers, 3*d/4)
		b.warmUp(ctx, a.running(transfer, accounts), callers, d/4)
	}

	run(2, 2*b.Duration) // classes load
	for {
		run(usualCallers, 2*b.Duration) // the compiler sees the code that only contention reaches
		before, began := a.compileTime(ctx), time.Now()
		run(4, 8*b.Duration) // more clients would starve the compiler
		busy := float64(a.compileTime(ctx)-before) / float64(time.Since(began))
		if logf("%s: %s: the JIT compiler works %.0f %% of the time", b.Tree, a.name, 100*busy); busy < 0.1 || time.Now().After(limit) {
			return
		}
	}
}

// compileTime returns how long the JIT compiler of the Spring application has worked. No load may be running.
func (a *application) compileTime(ctx context.Context) time.Duration {
	return must(time.ParseDuration(must(a.ask(ctx, 0, "jit"))))
}

// spring is the compiled application.
type spring struct {
	*testbed
	classPath string
	callers   int      // each has a thread, and a connection to each database
	options   []string // of the JVM
}

// newSpring returns the application that buildSpring has compiled.
func (b *bench) newSpring(ctx context.Context, callers int, options ...string) spring {
	dir := filepath.Join(b.Source, "test/bench/spring")
	classPath := filepath.Join(dir, "target/classes") + ":" + string(must(os.ReadFile(filepath.Join(dir, "target/classpath"))))

	b.noteProgram("Java " + strings.Fields(must(output(ctx, ".", "java", "--version")))[1])
	products := map[string]string{"spring-boot": "Spring Boot", "hibernate-core": "Hibernate", "narayana-jta": "Narayana", "agroal-pool": "Agroal", "postgresql": "pgjdbc"}
	for _, jar := range filepath.SplitList(classPath) {
		version := filepath.Dir(jar) // a Maven repository has ARTIFACT/VERSION/FILE
		if product, ok := products[filepath.Base(filepath.Dir(version))]; ok {
			b.noteProgram(product + " " + strings.TrimSuffix(filepath.Base(version), ".Final"))
		}
	}
	return spring{b.newTestbed("spring"), classPath, callers, options}
}

func (s spring) startWithConcordat(ctx context.Context, c *cluster, databases func() []int, dsns [2]string, pools [2]*sql.DB) *application {
	command := s.command(dsns, "-Dspring.profiles.active=concordat")
	return s.startApplication(ctx, c.system(withJava, databases), pools, s.callers, command, c.environment())
}

// command runs the application on two databases, with further options for the JVM.
func (s spring) command(dsns [2]string, options ...string) []string {
	command := []string{"java", "-XX:CompileThresholdScaling=0.2"} // so that a short warm-up is enough
	command = append(command, fmt.Sprint("-Dbench.connections=", s.callers))
	for i, dsn := range dsns {
		command = append(command, fmt.Sprintf("-Dbench.ledger%d=%s", i+1, jdbcURL(dsn)))
	}
	return slices.Concat(command, s.options, options, []string{"-cp", s.classPath, "bench.Application"})
}

func jdbcURL(dsn string) string {
	u := must(url.Parse(dsn))
	password, _ := u.User.Password()
	login := url.Values{"user": {u.User.Username()}, "password": {password}}
	return "jdbc:postgresql://" + u.Host + u.Path + "?" + login.Encode()
}

// buildSpring compiles the application, with sdk/java of the same tree.
func buildSpring(ctx context.Context, source string) {
	check(errors.Join(skip.NeedsProgram("javac", "default-jdk-headless"), skip.NeedsProgram("mvn", "maven")))
	dir := filepath.Join(source, "test/bench/spring")
	if out, err := output(ctx, dir, "mvn", "-B", "-q", "-f", "with-library.xml", "package", "-Dmaven.test.skip"); err != nil {
		check(fmt.Errorf("%w\n%s", err, out))
	}
}
