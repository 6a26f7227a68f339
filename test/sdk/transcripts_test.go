package sdk

import (
	"flag"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/sdk/transcript"
)

var update = flag.Bool("update", false, "rewrite the files in sdk/testdata/transcripts with what the Go library sends")

// plainVariants add the least SQL of their own. Python has no variant without an ORM.
var plainVariants = map[string]string{
	"go": "sql+http", "java": "jdbc+servlet+httpclient", "python": "django+wsgi+requests", "typescript": "promises+fastify",
}

// transcripts are the files of sdk/testdata/transcripts, and a cluster that runs them.
type transcripts struct {
	installation
	files  []*transcript.File
	common *transcript.File
	mu     sync.Mutex // guards the files during -update
}

func readTranscripts(t *testing.T) *transcripts {
	dir := filepath.Join(Root(), "sdk/testdata/transcripts")
	paths, err := filepath.Glob(filepath.Join(dir, "*.txt"))
	must(t, err)

	s := new(transcripts)
	for _, path := range paths {
		f, err := transcript.Read(path)
		must(t, err)
		switch {
		case f.Name == "common-differences":
			s.common = f
		case slices.ContainsFunc(withSessions, func(e Engine) bool { return f.RunsOn(string(e)) }):
			s.files = append(s.files, f)
		default:
			t.Fatalf("%s has no section for any database", path)
		}
	}
	return s
}

// install starts a cluster whose databases have what the README of the transcripts describes.
func (s *transcripts) install(t *testing.T, engines ...Engine) {
	s.databases = map[Engine][2]*Database{}
	var list []*Database
	for _, server := range startServers(t, engines) {
		name := string(server.Engine)
		a, b := server.NewDatabase(t, name+"-a"), server.NewDatabase(t, name+"-b")
		s.databases[server.Engine] = [2]*Database{a, b}
		list = append(list, a, b)

		const credit = "UPDATE accounts SET balance = balance + 1 WHERE id = 1"
		if server.Engine == Postgres {
			a.Define(t, "CREATE FUNCTION credit() RETURNS int LANGUAGE sql BEGIN ATOMIC "+credit+"; SELECT 1; END",
				"CREATE TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
			b.Declare(t, "app.login", "transaction")
		} else {
			// The agent would list a function with an UPDATE at some point, which changes the SQL.
			const upsert = "INSERT INTO accounts VALUES (1, 1) ON DUPLICATE KEY UPDATE balance = balance + 1"
			a.Define(t, "CREATE FUNCTION credit() RETURNS int MODIFIES SQL DATA BEGIN "+upsert+"; RETURN 1; END")
		}
	}
	s.System = Start(t, localcluster.Config{Nodes: 1, ServerArgs: quiet, ParticipantArgs: quiet}, list...)
}

func TestTranscripts(t *testing.T) {
	if *update && *languages != "go" {
		t.Fatal("-update records what the Go library sends: leave out -languages")
	}
	s := readTranscripts(t)
	buildFirst(t, languageNames()...)
	engines := servers()
	if *update {
		engines = withSessions
	}
	s.install(t, engines...)

	for _, language := range languageNames() {
		Concurrently(len(engines), func(i int) {
			t.Run(language+"/"+string(engines[i]), func(t *testing.T) { s.test(t, language, engines[i]) })
		})
	}
}

func (s *transcripts) test(t *testing.T, language string, engine Engine) {
	st := s.newStage(t, language, plainVariants[language], engine)
	for _, f := range s.files {
		if !f.RunsOn(string(engine)) {
			continue
		}
		t.Run(f.Name, func(t *testing.T) {
			sent := st.record(t, f)
			if *update && !t.Failed() {
				s.rewrite(t, f, engine, sent)
			}
			s.compare(t, f, language, engine, sent)
		})
	}
}

// rewrite replaces the expected SQL in a file.
func (s *transcripts) rewrite(t T, f *transcript.File, engine Engine, sent string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	must(t, f.Update(string(engine), sent))
}

// compare reports how the SQL that a library has sent differs from what a file expects of it.
func (s *transcripts) compare(t T, f *transcript.File, language string, engine Engine, sent string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	want, err := f.Expected(language, string(engine), s.common)
	must(t, err)
	if got := s.common.Normalize(language, string(engine), sent); got != want {
		t.Errorf("the SQL differs from %s.txt (- expected, + sent). If that is intended, see the README beside that file.\n%s", f.Name, transcript.Diff(want, got))
	}
}

// A stage runs programs, one at a time, in an application whose SQL it records.
type stage struct {
	*Target
	recorder Recorder
	env      []string
}

// noReadWaits keeps a transcript independent of how often the pool has seen its reads.
const noReadWaits = "NO_READ_WAITS=1"

// stageConnections is the least with which a service holds a branch.
const stageConnections = 2

func (s *transcripts) newStage(t *testing.T, language, variant string, engine Engine, env ...string) *stage {
	a, b := s.databases[engine][0], s.databases[engine][1]
	st := &stage{env: append(env, "SERVER_ISOLATION=1", noReadWaits)}
	pools := Pools{A: st.recorder.Record(t, a.Pool(stageConnections)), B: st.recorder.Record(t, b.Pool(1)), Strict: a.Pool(1)}
	st.Target = &Target{
		System: s.System, App: s.StartApp(t, language, variant, pools, st.env...), Language: language, Variant: variant,
		Engine: engine, Pools: pools, A: a, B: b, Owner: t,
	}
	return st
}

// warmUp prepares a branch on every connection of the pool a, so that no program depends on those before it.
func (st *stage) warmUp(c *C) {
	for _, path := range []string{"/repeatable-read", "/serializable"} { // Java treats the first begin at each level differently
		c.NewRun().Post(path, Query("a", "SELECT 1")).OK()
	}

	var meeting sync.WaitGroup
	meeting.Add(stageConnections)
	Concurrently(stageConnections, func(i int) {
		arrive := sync.OnceFunc(meeting.Done)
		defer arrive()
		run := c.NewRun()
		run.Call(Exec("a", fmt.Sprint("UPDATE accounts SET balance = 100 WHERE id = ", i+1)), c.Then(func() { arrive(); meeting.Wait() })).OK()
		run.Commit(1)
	})
	returnsConnections(c, st.App)
}

// record runs the program of a file, and returns its transcript.
func (st *stage) record(t T, f *transcript.File) (sent string) {
	st.Run(t, Case{Run: func(c *C) { sent = st.play(c, f.Program) }}, false)
	return sent
}

func (st *stage) play(c *C, program []transcript.Line) string {
	for _, d := range []*Database{st.A, st.B} {
		d.Do(c, "DELETE FROM accounts")
		d.Do(c, "INSERT INTO accounts VALUES (1, 100), (2, 100)")
	}
	st.warmUp(c)
	st.recorder.Take()

	g := &performance{C: c, stage: st, app: st.App, pool: "a"}
	g.newRun(nil)
	for _, line := range program {
		g.command(line)
	}
	g.run.Release()
	c.Eventually("every branch is settled", func() bool { return len(st.A.Prepared(c)) == 0 })
	returnsConnections(c, g.app)
	g.sent.Add(st.recorder.Take())
	return g.sent.String()
}

// A performance is the state of a running program.
type performance struct {
	*C
	stage *stage
	app   *App
	pool  string // of the statements
	run   *Run   // of the calls
	// readWaits is set if the process lets reads wait.
	readWaits bool
	// callback is set by the callback of an after_commit step.
	callback *Event
	sent     transcript.Transcript
}

// note adds the SQL that a command has caused, and its result.
func (g *performance) note(result string) {
	g.sent.Add(g.stage.recorder.Take())
	g.sent.AddResult(result)
}

// command runs a line that is not indented.
func (g *performance) command(line transcript.Line) {
	switch word, rest := line.Command(); word {
	case "admin":
		g.A.Do(g, rest)
	case "afterwards":
		g.Cleanup(func() { g.A.Do(g, rest) })
	case "lock":
		tx, err := g.A.BeginTx(g.Ctx, nil)
		g.Must(err)
		g.Cleanup(func() { _ = tx.Rollback() })
		_, err = tx.Exec(rest)
		g.Must(err)
	case "restart":
		g.readWaits = rest == "read_waits"
		g.restart()
	case "pool":
		g.pool = rest
	case "run":
		g.newRun(line.Options())
	case "waits":
		policy, duration, _ := strings.Cut(rest, " ")
		lockWait, err := time.ParseDuration(duration)
		g.Must(err)
		g.run.WithWaits(policy, lockWait)
	case "call":
		path := "/run"
		if rest != "" {
			path = rest
		}
		g.answered(g.run.Post(path, g.steps(line.Block)...))
	case "end":
		g.answered(g.run.End(rest))
	case "commit":
		if len(g.run.Receipts) == 0 {
			g.Fatalf("there is nothing to commit after:\n%s", &g.sent)
		}
		g.run.Commit(len(g.run.Receipts))
		if g.callback != nil {
			g.callback.Wait()
		}
	case "transaction":
		r := g.PostTo(g.app, "/run", nil, g.steps([]transcript.Line{line})...)
		returnsConnections(g.C, g.app)
		g.Log(r.Message)
		if r.Error.Kind == "" {
			g.note("ok")
		} else {
			g.note(strings.TrimSpace("error " + r.Error.Name))
		}
	default:
		g.Fatalf("unknown command: %s", line.Text)
	}
}

// restart continues with a new process. Its pool has one connection, so that it cannot open another in the background.
func (g *performance) restart() {
	g.sent.Add(g.stage.recorder.Take())
	pools := g.Pools
	pools.A.Size = 1
	env := slices.DeleteFunc(slices.Clone(g.stage.env), func(v string) bool { return g.readWaits && v == noReadWaits })
	g.app = g.StartApp(pools, env...)
	g.run.App = g.app
	g.stage.recorder.Take() // what the process has sent while it started
}

func (g *performance) newRun(options map[string]any) {
	if g.run != nil {
		g.run.Release()
	}
	g.run = g.NewRun()
	g.run.App = g.app
	for name := range options {
		switch name {
		case "hold":
			g.run.Tickets = map[string]string{}
		case "serializable":
			g.run.Serializable = true
		default:
			g.Fatalf("a run has no option %s", name)
		}
	}
}

// answered notes the status of a service's response, and the number of its receipts or the kind of its failure.
func (g *performance) answered(r Result) {
	if g.run.Tickets == nil {
		returnsConnections(g.C, g.app)
	}
	g.Log(r.Message)
	receipts, _, _ := strings.Cut(r.Receipts(), " ")
	g.note(fmt.Sprintf("status %d, receipts: %s", r.Status, receipts))
}

// steps translates a block into a script.
func (g *performance) steps(block []transcript.Line) (steps []Step) {
	for _, line := range block {
		if word, rest := line.Command(); word == "postgres:" || word == "mysql:" {
			if word != g.Dialect("postgres:", "mysql:") {
				continue
			}
			line.Text = rest
		}
		steps = append(steps, g.step(line))
	}
	return steps
}

func (g *performance) step(line transcript.Line) Step {
	db := g.pool
	word, rest := line.Command()
	switch {
	case word == "SELECT":
		return Query(db, line.Text)
	case word == strings.ToUpper(word):
		return Exec(db, line.Text)
	case word == "admin":
		return g.Then(func() { g.A.Do(g, rest) })
	case word == "after_commit":
		g.callback = g.Event("the callback has run")
		return AfterCommit(g.Then(g.callback.Set))
	}

	step := Op(word)
	switch word {
	case "transaction":
		step = Transaction().With("max_retries", 0).With("no_read_waits", !g.readWaits)
	case "begin":
		step = Begin(db)
	case "connection":
		step = OnConnection(db)
	case "fail":
		step = Fail(500)
	}
	maps.Copy(step, line.Options())
	if len(line.Block) > 0 {
		step["steps"] = g.steps(line.Block)
	}
	return step
}
