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

	"github.com/concordat-tx/concordat/test/support/skip"
)

// withJava is the application in the folder spring, with Concordat.
const withJava = "Concordat, Java"

// springCost measures the application while the CPU is the limit: with Concordat, and with each of Narayana's logs.
func springCost(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, usualCallers)

	db := b.postgres()
	c, dsns := spring.startLedgers(ctx, db)
	apps := []*application{spring.startWithConcordat(ctx, c, db.processes, dsns, b.openShop(ctx, db, dsns))}
	var logs []narayanaLog
	if !b.Brief {
		db := b.postgres() // of its own, so that the agents' work does not count as Narayana's
		logs = b.narayanaLogs(ctx, db)
		for _, log := range logs {
			dsns := [2]string{db.createLedger(ctx, accounts), db.createLedger(ctx, accounts)}
			apps = append(apps, spring.startWithNarayana(ctx, log, db.processes, dsns, b.openShop(ctx, db, dsns)))
		}
	}

	logCompilers := b.warmUpCompilers(ctx, apps, b.CompilerWarmup, checkout, checkout, checkout, transfer)

	for round := range b.Rounds {
		b.turn(round)
		for _, kind := range []transaction{checkout, transfer} {
			for i := range apps {
				a := apps[(i+round)%len(apps)]
				b.measure(ctx, a.running(kind, accounts), string(kind), usualCallers, 2*b.Duration)
			}
		}
	}

	logCompilers()
	for _, a := range apps {
		auditTransfers(ctx, a)
		auditCheckouts(ctx, a)
	}
	for i, log := range logs {
		log.audit(ctx, apps[1+i])
	}
}

// spring is the compiled application.
type spring struct {
	*testbed
	classPath string
	callers   int      // each has a thread
	poolSize  int      // for each database
	options   []string // of the JVM
}

// newSpring returns the application that buildSpring has compiled.
func (b *bench) newSpring(ctx context.Context, callers int, options ...string) spring {
	dir := filepath.Join(b.Source, "test/bench/spring")
	classPath := filepath.Join(dir, "target/classes") + ":" + string(must(os.ReadFile(filepath.Join(dir, "target/classpath"))))

	b.noteProgram("Java " + strings.Fields(must(output(ctx, ".", "java", "--version")))[1])
	b.noteJars(classPath, map[string]string{
		"spring-boot": "Spring Boot", "hibernate-core": "Hibernate", "postgresql": "pgjdbc",
		"narayana-jta": "Narayana", "agroal-pool": "Agroal", "seata-all": "Seata client",
	})
	return spring{b.newTestbed("spring"), classPath, callers, callers, options}
}

// noteJars records the versions of some products, which it finds by their Maven artifacts.
func (b *bench) noteJars(classPath string, products map[string]string) {
	for _, jar := range filepath.SplitList(classPath) {
		version := filepath.Dir(jar) // a Maven repository has ARTIFACT/VERSION/FILE
		if product, ok := products[filepath.Base(filepath.Dir(version))]; ok {
			b.noteProgram(product + " " + strings.TrimSuffix(filepath.Base(version), ".Final"))
		}
	}
}

// withXADriver returns the application with a driver that sends an XA branch's BEGIN together with its first statement.
func (s spring) withXADriver() spring {
	s.classPath = filepath.Join(s.Source, "test/bench/spring/target/xa-driver.jar") + ":" + s.classPath
	return s
}

func (s spring) startWithConcordat(ctx context.Context, c *cluster, databases func() []int, dsns [2]string, pools [2]*sql.DB) *application {
	command := s.command(dsns, "-Dspring.profiles.active=concordat")
	return s.startApplication(ctx, c.system(withJava, databases), pools, s.callers, command, c.environment())
}

// command runs the application on two databases, with further options for the JVM.
func (s spring) command(dsns [2]string, options ...string) []string {
	command := append([]string{"java"}, compilerOptions...)
	command = append(command, fmt.Sprint("-Dbench.connections=", s.poolSize))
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
	maven(ctx, filepath.Join(source, "test/bench/spring"), "-f", "with-library.xml", "package", "-Dmaven.test.skip")
}

func maven(ctx context.Context, dir string, args ...string) {
	check(errors.Join(skip.NeedsProgram("javac", "default-jdk-headless"), skip.NeedsProgram("mvn", "maven")))
	if out, err := output(ctx, dir, "mvn", append([]string{"-B", "-q"}, args...)...); err != nil {
		check(fmt.Errorf("%w\n%s", err, out))
	}
}
