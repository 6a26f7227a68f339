package sdk

import (
	"database/sql"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// A branch that was prepared on the primary commits on its synchronous standby, and new runs follow.
func TestFailover(t *testing.T) {
	thorough(t)
	t.Parallel()
	server := StartServer(t, Postgres)
	primary, old := server.Process.(*dbserver.Postgres), server.NewDatabase(t, "shop")
	standby, err := primary.Standby(t.Context())
	must(t, err)
	t.Cleanup(func() { must(t, standby.Close()) })
	old.Do(t, "ALTER SYSTEM SET synchronous_standby_names = '*'")
	old.Do(t, "SELECT pg_reload_conf()")
	old.Do(t, "CHECKPOINT") // returns when the checkpointer, which turns the waiting on, has read the setting
	old.DSN = strings.Replace(old.DSN, primary.Address(), primary.Address()+","+standby.Address(), 1) + "?target_session_attrs=read-write"
	old.AgentArgs = []string{"--synchronous-replication"}
	s := Start(t, local.Config{Nodes: 1}, old)

	promoted := &Database{Server: &Server{Process: standby, Engine: Postgres}, Name: old.Name, Participants: old.Participants}
	promoted.DB, err = sql.Open("pgx", standby.AdminDSN(old.Name))
	must(t, err)
	defer promoted.Close()
	on := func(d *Database) *App { return s.StartApp(t, "go", "sql+http", Pools{d.Pool(2), d.Pool(2), d.Pool(1)}) }
	service, target := on(old), &Target{System: s, App: on(promoted), Engine: Postgres, A: promoted}
	target.Run(t, Case{Run: func(c *C) {
		x := c.AbsentRow("a")
		c.Transaction(service.Call(x.Insert(100))).OK()
		failOver := c.Then(func() {
			c.Must(primary.Kill())
			promoted.Do(c, "SELECT pg_promote()")
		})
		c.Transaction(service.Call(x.Add(1)), failOver).OK().Ran(1)
		c.Eventually("the branch commits", func() bool { return x.Balance() == 101 })
		c.Transaction(x.Add(2)).OK()
		x.Is(103)
	}}, false)
	s.Databases = []*Database{promoted}
	s.Audit(t)
}
