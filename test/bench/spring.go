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

// The systems of the application in the folder spring.
const (
	withConcordat = "spring-concordat"
	withFileStore = "spring-narayana-file"
	withJDBCStore = "spring-narayana-jdbc"

	// See spring.tunedNarayana.
	withTunedFileStore = withFileStore + "-tuned"
	withTunedJDBCStore = withJDBCStore + "-tuned"

	// The database of this tuned JDBC store has a synchronous standby.
	withReplicatedStore = withJDBCStore + "-replicated"
)

// The JVM's options for Concordat's library, and for its floor.
const (
	concordatProfile = "-Dspring.profiles.active=concordat"
	floorProfile     = "-Dspring.profiles.active=floor"
)

// quickStart adds to the JVM's options. With the optimizing compiler, each JVM would need minutes of warm-up.
func quickStart(options ...string) []string {
	return append(options, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmn128m")
}

// lockObservation is how long the locks of a killed application are observed.
const lockObservation = 30 * time.Second

// springCost runs the application with Concordat, and with Narayana and each of its two stores.
func springCost(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, usualCallers)
	apps := []*application{spring.startWithConcordat(ctx, b.postgres())}
	var store *sql.DB
	if !b.Brief {
		db := b.postgres() // of its own, so that the agents' work does not count as Narayana's
		storeDSN := must(db.create(ctx))
		store = b.openPool(db, storeDSN)
		apps = append(apps, spring.startWithNarayana(ctx, db, withFileStore), spring.startWithNarayana(ctx, db, withJDBCStore, jdbcStore(storeDSN)))
	}

	var rows []row
	for _, a := range apps {
		b.warmUpCompiler(ctx, a)
		rows = append(rows, row{a.system, 1, false})
	}
	compiled := map[*application]time.Duration{}
	for _, a := range apps {
		compiled[a] = a.compileTime(ctx)
		rows = append(rows, row{a.system, usualCallers, a.name == withConcordat})
	}
	for _, a := range apps {
		rows = append(rows, row{a.withReads(), usualCallers, a.name == withConcordat})
	}
	b.measureRows(ctx, rows...)

	for _, a := range apps {
		logf("%s: %s: the JIT compiler took %s before the rounds, and %s in them", b.Tree, a.name, compiled[a], a.compileTime(ctx)-compiled[a])
		a.checkTransfers(ctx)
		if a.name == withJDBCStore {
			checkStore(ctx, a, store)
		}
	}
}

// checkStore checks that Narayana has logged every transfer in its JDBC store. It deletes each record after the
// commit, so only PostgreSQL's statistics show them.
func checkStore(ctx context.Context, a *application, store *sql.DB) {
	check(a.process.Kill()) // an idle session reports its statistics only after 10 s, or at its end
	var records int64
	until(ctx, "Narayana's JDBC store has had a record for each transfer", func(ctx context.Context) (bool, error) {
		err := store.QueryRowContext(ctx, "SELECT coalesce(sum(n_tup_ins), 0) FROM pg_stat_user_tables WHERE relname LIKE '%jbosststxtable'").Scan(&records)
		return records >= a.committed.Load(), err
	})
	logf("%s has written %d records to its store for %d transfers", a.name, records, a.committed.Load())
}

// warmUpCompiler runs the application until its JIT compiler works less than a fifth of the time, or the limit has passed.
func (b *bench) warmUpCompiler(ctx context.Context, a *application) {
	const step = time.Second
	limit := time.Now().Add(b.CompilerWarmup)

	b.warmUp(ctx, a.system, 2, step) // classes load
	for {
		b.warmUp(ctx, a.system, usualCallers, step) // the compiler sees the code that only contention reaches
		b.warmUp(ctx, a.withReads(), 2, 2*step)
		before := a.compileTime(ctx)
		b.warmUp(ctx, a.system, 2, 4*step) // more clients would starve the compiler
		busy := float64(a.compileTime(ctx)-before) / float64(4*step)
		if logf("%s: %s: after %d transfers, the JIT compiler works %.0f %% of the time", b.Tree, a.name, a.committed.Load(), 100*busy); busy < 0.2 || time.Now().After(limit) {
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
	threads   int
	poolSize  int
}

// buildSpring compiles the application, with sdk/java of the same tree.
func buildSpring(ctx context.Context, source string) {
	check(errors.Join(skip.NeedsProgram("javac", "default-jdk-headless"), skip.NeedsProgram("mvn", "maven")))
	dir := filepath.Join(source, "test/bench/spring")
	if out, err := output(ctx, dir, "mvn", "-B", "-q", "-f", "with-library.xml", "package", "-Dmaven.test.skip"); err != nil {
		check(fmt.Errorf("%w\n%s", err, out))
	}
}

// newSpring returns the application that buildSpring has compiled.
func (b *bench) newSpring(ctx context.Context, threads int) spring {
	dir := filepath.Join(b.Source, "test/bench/spring")
	classPath := filepath.Join(dir, "target/classes") + ":" + string(must(os.ReadFile(filepath.Join(dir, "target/classpath"))))

	java, _, _ := strings.Cut(must(output(ctx, ".", "java", "--version")), "\n")
	b.results.Programs = append(b.results.Programs, java)
	for _, jar := range filepath.SplitList(classPath) {
		if name := strings.TrimSuffix(filepath.Base(jar), ".jar"); strings.HasPrefix(name, "narayana-jta-") || strings.HasPrefix(name, "agroal-pool-") {
			b.results.Programs = append(b.results.Programs, name)
		}
	}
	return spring{b.newTestbed("spring"), classPath, threads, threads}
}

// startWithConcordat starts a cluster, and the application with two new databases.
func (s spring) startWithConcordat(ctx context.Context, db *server) *application {
	c, dsns := s.startLedgers(ctx, db)
	return s.startOn(ctx, c.system(withConcordat, nil, db.processes, nil), db, dsns, c.environment(), concordatProfile)
}

// startWithNarayana starts the application with two new databases, and further options for the JVM.
func (s spring) startWithNarayana(ctx context.Context, db *server, name string, options ...string) *application {
	dsns := [2]string{db.createLedger(ctx), db.createLedger(ctx)}
	return s.startOn(ctx, &system{name: name, nodes: pids(), others: db.processes}, db, dsns, nil, s.narayana(name, options...)...)
}

func (s spring) startOn(ctx context.Context, sys *system, db *server, dsns [2]string, env []string, options ...string) *application {
	return s.startApplication(ctx, sys, s.openPools(db, dsns), s.threads, s.command(dsns[:], options...), env)
}

// command runs the application on two or four databases, with options for the JVM.
func (s spring) command(dsns []string, options ...string) []string {
	command := []string{"java", "-XX:CompileThresholdScaling=0.2"} // so that a short warm-up is enough
	command = append(command, fmt.Sprint("-Dbench.connections=", s.poolSize))
	for i, dsn := range dsns {
		command = append(command, fmt.Sprintf("-Dbench.ledger%d=%s", i+1, jdbcURL(dsn)))
	}
	return slices.Concat(command, options, []string{"-cp", s.classPath, "bench.Application"})
}

// narayana adds the JVM's options for Narayana to the given ones.
func (s spring) narayana(name string, options ...string) []string {
	return append(options, "-Dspring.profiles.active=narayana", "-Dnarayana.node-identifier="+name, "-Dnarayana.log-dir="+filepath.Join(s.dir, name))
}

// tunedNarayana is command for the configuration of Narayana with the fewest sequential round trips. It prepares the
// branches concurrently, and has a driver that sends BEGIN together with the first statement.
func (s spring) tunedNarayana(name string, dsns []string, options ...string) []string {
	s.classPath = filepath.Join(s.Source, "test/bench/spring/target/xa-driver.jar") + ":" + s.classPath
	return s.command(dsns, append(s.narayana(name, options...), "-DCoordinatorEnvironmentBean.asyncPrepare=true")...)
}

// jdbcStore returns the JVM's option that moves Narayana's log from files into a database.
func jdbcStore(dsn string) string { return "-Dbench.store=" + jdbcURL(dsn) }

func jdbcURL(dsn string) string {
	u := must(url.Parse(dsn))
	password, _ := u.User.Password()
	login := url.Values{"user": {u.User.Username()}, "password": {password}}
	return "jdbc:postgresql://" + u.Host + u.Path + "?" + login.Encode()
}

// killedApplication measures for how long the application's rows stay locked after a kill, with Concordat and with Narayana.
func killedApplication(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, sessions)
	db := b.postgres()

	a := spring.startWithConcordat(ctx, db)
	if locked := b.measureLocks(ctx, a); locked > 0 {
		check(fmt.Errorf("%s: rows are still locked %s after the kill", a.name, lockObservation))
	}
	transferred(ctx, a.ledgers) // the kill has split no transfer

	b.measureLocks(ctx, spring.startWithNarayana(ctx, db, withFileStore))
}

// measureLocks kills the application under load while it has prepared branches, and waits until no row is locked.
func (b *bench) measureLocks(ctx context.Context, a *application) (locked float64) {
	for _, callers := range []int{2, usualCallers, sessions} { // classes load, and not all connections open at once
		b.warmUp(ctx, a.system, callers, 2*b.Duration)
	}

	count := func(query string) (n float64) {
		values := inBoth(ctx, a.ledgers, query)
		return float64(values[0] + values[1])
	}
	defer startLoad(ctx, a.system, sessions, 0).stop()
	var prepared float64
	until(ctx, a.name+" has prepared branches", func(context.Context) (bool, error) {
		check(a.process.Resume())
		sleep(ctx, b.Warmup)
		check(a.process.Pause())
		prepared = count("SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()")
		return prepared > 0, nil
	})
	killed := time.Now()
	check(a.process.Kill())
	b.add(a.name, afterApplicationKill, preparedAtKill, prepared)
	for ; ; sleep(ctx, 50*time.Millisecond) {
		locked = 2*accounts - count("SELECT count(*) FROM (SELECT FROM acct FOR UPDATE SKIP LOCKED) AS free")
		if locked == 0 {
			b.add(a.name, afterApplicationKill, untilUnlocked, time.Since(killed).Seconds())
		}
		if locked == 0 || time.Since(killed) >= lockObservation {
			b.add(a.name, afterApplicationKill, stillLocked, locked)
			return locked
		}
	}
}
