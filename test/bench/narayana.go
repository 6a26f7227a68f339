package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// The systems of narayana.
const withConcordat, withNarayana = "spring-concordat", "spring-narayana"

// lockObservation is how long the locks of a killed application are observed.
const lockObservation = 30 * time.Second

// narayana runs the application in the folder spring with Concordat and with Narayana. Each has two databases of its own.
func narayana(ctx context.Context, b *bench) {
	classPath, db, bed := b.buildSpring(ctx), b.postgres(), b.newTestbed("spring")
	c, dsns := bed.startLedgers(ctx, db)
	var urls []string
	for _, n := range c.Nodes {
		urls = append(urls, c.URL(n))
	}
	apps := []*springApp{
		bed.startSpring(ctx, c.system(withConcordat, nil, pids(c.others...), nil), classPath, db, dsns, "--spring.profiles.active=concordat",
			"--concordat.http-nodes="+strings.Join(urls, ","), "--concordat.credentials="+local.CredentialsIn(bed.dir).File(auth.Admin)),
		bed.startSpring(ctx, &system{name: withNarayana, nodes: pids(), others: pids()}, classPath, db, [2]string{db.createLedger(ctx), db.createLedger(ctx)},
			"--spring.profiles.active=narayana", "--narayana.log-dir="+filepath.Join(bed.dir, "narayana")),
	}
	for _, a := range apps {
		b.warmUpCompiler(ctx, a)
		b.warmUp(ctx, a.system, sessions, 10*b.Duration) // every session of the database fills its caches
	}
	start, compiled := time.Now(), []time.Duration{apps[0].compileTime(ctx), apps[1].compileTime(ctx)}
	var rows []row
	for _, n := range []int{1, 16, 64} {
		rows = append(rows, row{apps[0].system, n, false}, row{apps[1].system, n, false})
	}
	for _, a := range apps {
		rows = append(rows, row{a.reading, requestCallers, false})
	}
	b.measureRows(ctx, rows...)
	for i, a := range apps {
		logf("%s: the JIT compiler took %s before the rounds, and %s in their %s",
			a.name, compiled[i], a.compileTime(ctx)-compiled[i], time.Since(start).Round(time.Second))
		if moved := transferred(ctx, a.ledgers); moved < a.committed.Load() || moved > a.tried.Load() {
			check(fmt.Errorf("%s committed %d of %d transfers, but the databases have %d", a.name, a.committed.Load(), a.tried.Load(), moved))
		}
	}
	for _, a := range apps {
		if locked := b.measureLocks(ctx, a); locked > 0 && a.name == withConcordat {
			check(fmt.Errorf("%s: rows are still locked %s after the kill", withConcordat, lockObservation))
		}
	}
	transferred(ctx, apps[0].ledgers) // the kill has split no transfer
}

// warmUpCompiler runs the application until its JIT compiler works less than a fifth of the time, but at most 10 times.
func (b *bench) warmUpCompiler(ctx context.Context, a *springApp) {
	b.warmUp(ctx, a.system, 2, 3*b.Duration) // classes load
	for range 10 {
		b.warmUp(ctx, a.system, 16, b.Duration/2)       // so that not all TLS handshakes come at once
		b.warmUp(ctx, a.system, sessions, b.Duration/2) // the compiler sees the code that only contention reaches
		b.warmUp(ctx, a.reading, 2, 2*b.Duration)
		before := a.compileTime(ctx)
		b.warmUp(ctx, a.system, 2, 6*b.Duration) // more clients would starve the compiler
		busy := float64(a.compileTime(ctx)-before) / float64(6*b.Duration)
		if logf("%s: after %d transfers, the JIT compiler works %.0f %% of the time", a.name, a.committed.Load(), 100*busy); busy < 0.2 {
			return
		}
	}
}

// buildSpring installs sdk/java into the local Maven repository, compiles the application, and returns its class path.
func (b *bench) buildSpring(ctx context.Context) string {
	check(errors.Join(skip.NeedsProgram("javac", "default-jdk-headless"), skip.NeedsProgram("mvn", "maven")))
	root := must(output(ctx, ".", "git", "rev-parse", "--show-toplevel"))
	maven := func(dir string, args ...string) {
		if out, err := output(ctx, filepath.Join(root, dir), "mvn", append(args, "-B", "-q")...); err != nil {
			check(fmt.Errorf("%w\n%s", err, out))
		}
	}
	jars := must(filepath.Abs(filepath.Join(b.Dir, "jars")))
	maven("sdk/java", "install", "-Dmaven.test.skip")
	maven("test/bench/spring", "compile", "dependency:build-classpath", "-Dmdep.outputFile="+jars)
	classPath := filepath.Join(root, "test/bench/spring/target/classes") + ":" + string(must(os.ReadFile(jars)))

	java, _, _ := strings.Cut(must(output(ctx, ".", "java", "--version")), "\n")
	b.results.Programs = append(b.results.Programs, java)
	for _, jar := range filepath.SplitList(classPath) {
		if name := strings.TrimSuffix(filepath.Base(jar), ".jar"); strings.HasPrefix(name, "narayana-jta-") || strings.HasPrefix(name, "agroal-pool-") {
			b.results.Programs = append(b.results.Programs, name)
		}
	}
	return classPath
}

// springApp is the running application. Each client has a connection to a thread of its own, which costs less than HTTP.
type springApp struct {
	*system
	reading          *system // the same with the reads of a request
	process          *local.Process
	threads          []net.Conn
	ledgers          [2]*sql.DB
	tried, committed atomic.Int64
}

// startSpring starts the application, and makes s call it.
func (bed *testbed) startSpring(ctx context.Context, s *system, classPath string, db *server, dsns [2]string, args ...string) *springApp {
	a := &springApp{system: s}
	for i, dsn := range dsns {
		a.ledgers[i] = must(sql.Open(db.driver, dsn))
		bed.atEnd(a.ledgers[i].Close)
		u := must(url.Parse(dsn))
		password, _ := u.User.Password()
		login := url.Values{"user": {u.User.Username()}, "password": {password}}
		args = append(args, fmt.Sprintf("--bench.%s=jdbc:postgresql://%s%s?%s", [2]string{"from", "to"}[i], u.Host, u.Path, login.Encode()))
	}
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	a.process = local.NewProcess(s.name, "java", bed.dir, append([]string{
		"-XX:CompileThresholdScaling=0.2", // so that a short warm-up is enough
		"-cp", classPath, "bench.Application", fmt.Sprint("--bench.threads=", sessions), fmt.Sprint("--bench.port=", listener.Addr().(*net.TCPAddr).Port),
	}, args...), nil)
	check(a.process.Start())
	bed.atEnd(func() error {
		if !a.process.Running() {
			return a.process.Crashed()
		}
		return a.process.Kill()
	})
	defer context.AfterFunc(ctx, func() { _ = listener.Close() })()
	go func() { _, _ = a.process.Wait(), listener.Close() }()
	for range sessions {
		a.threads = append(a.threads, must(listener.Accept()))
	}
	agents := s.others
	s.others = func() []int { return slices.Concat(agents(), db.processes(), pids(a.process)()) }
	s.do = func(ctx context.Context, caller int, number uint64) error { return a.transfer(ctx, caller, number, 0) }

	reading := *s
	reading.name += withReads
	reading.do = func(ctx context.Context, caller int, number uint64) error {
		return a.transfer(ctx, caller, number, readsOfRequest)
	}
	a.reading = &reading
	return a
}

func (a *springApp) transfer(ctx context.Context, caller int, number uint64, reads int) error {
	a.tried.Add(1)
	answer, err := a.ask(ctx, caller, fmt.Sprint(number%accounts, reads))
	if err != nil {
		return err
	} else if answer != "committed" {
		return errors.New(answer)
	}
	a.committed.Add(1)
	return nil
}

// compileTime returns how long the JIT compiler has worked. No load may be running.
func (a *springApp) compileTime(ctx context.Context) time.Duration {
	return must(time.ParseDuration(must(a.ask(ctx, 0, "jit"))))
}

// ask sends a line to a thread, and returns its answer.
func (a *springApp) ask(ctx context.Context, thread int, request any) (answer string, err error) {
	conn := a.threads[thread]
	deadline, _ := ctx.Deadline()
	if err = conn.SetDeadline(deadline); err == nil {
		_, err = fmt.Fprintln(conn, request)
	}
	if err == nil {
		answer, err = bufio.NewReaderSize(conn, 64).ReadString('\n')
	}
	if err != nil {
		_ = conn.Close() // or the next request would get a late answer
	}
	return strings.TrimSpace(answer), err
}

// measureLocks kills the application under load while it has prepared branches, and waits until no row is locked.
func (b *bench) measureLocks(ctx context.Context, a *springApp) (locked float64) {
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
