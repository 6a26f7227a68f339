package sdk

import (
	"fmt"
	"strings"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// reconnectingURLs are the forms of a JDBC URL with which a driver may replace a connection's session. Each has two
// addresses, A and B, and the database DB.
var reconnectingURLs = map[Engine][]string{
	Postgres: {"postgresql://A,B/DB?loadBalanceHosts=true"},
	MySQL: {
		"mysql://A/DB?autoReconnect=true",
		"mysql://A/DB?autoReconnect=true&autoReconnectForPools=true",
		"mysql://A,B/DB?failOverReadOnly=false",
		"mysql://A,B/DB?failOverReadOnly=false&autoReconnect=true",
		"mysql:loadbalance://A,B/DB",
		"mysql:loadbalance://A,B/DB?autoReconnect=true",
		// With mysql:replication, the driver can deadlock while HikariCP closes a broken connection.
	},
	MariaDB: {
		"mariadb:sequential://A,B/DB",
		"mariadb:loadbalance://A,B/DB",
		"mariadb:replication://A,B/DB",
		"mariadb:sequential://A,B/DB?transactionReplay=true",
	},
}

// poolAt starts a pool of one connection to the database b, and returns its name. The form is as in reconnectingURLs.
func poolAt(c *C, form string, portA, portB int) (db string) {
	db = "jdbc:" + strings.NewReplacer(
		"//A", fmt.Sprint("//127.0.0.1:", portA),
		",B/", fmt.Sprint(",127.0.0.1:", portB, "/"),
		"DB", c.Pools.B.Database,
	).Replace(form)
	c.Script(Query(db, "SELECT 1")).OK()
	return db
}

var javaSessionCases = []Case{
	{Name: "JDBC/sessions: no statement commits by itself after a lost connection", Only: "jdbc+servlet+httpclient", On: []Engine{Postgres, MySQL, MariaDB}, Run: func(c *C) {
		for _, form := range reconnectingURLs[c.Engine] {
			c.Log(form)
			var armed atomic.Bool
			lossy := func() int {
				port, _ := lossyRelay(c, c.Pools.B.Port, func([]byte) bool { return armed.Swap(false) })
				return port
			}
			db := poolAt(c, form, lossy(), lossy())
			y := c.Row("b")
			add := func(n int64) Step { return Try(Exec(db, y.Update(n))) }

			// After an error, Connector/J precedes the next statement with a ping, and may reconnect without telling.
			duplicate := Try(Exec(db, fmt.Sprintf("INSERT INTO accounts VALUES (%d, 0)", y.ID)))
			loseNextAnswer := c.Then(func() { armed.Store(true) })
			kind := "conflict"
			if strings.Contains(form, "transactionReplay") { // the driver hides the loss, and the prepare then fails
				kind = "rollback-only"
			}
			c.Script(WithoutRetries(OnConnection(db, add(1), duplicate, loseNextAnswer, add(2), add(4), add(8)))).Fails(kind)
			y.Becomes(100)

			c.Transaction(add(16)).OK()
			c.Script(add(32)).OK()
			y.Becomes(148)
		}
	}},
	{Name: "JDBC/sessions: a driver that moves between healthy hosts waits for the end of the branch", Only: "jdbc+servlet+httpclient", On: []Engine{MySQL}, Run: func(c *C) {
		for _, form := range []string{
			"mysql://A,B/DB?failOverReadOnly=false&queriesBeforeRetrySource=12",
			"mysql:loadbalance://A,B/DB?loadBalanceAutoCommitStatementThreshold=1&loadBalanceAutoCommitStatementRegex=UPDATE.*",
		} {
			c.Log(form)
			for _, commits := range []bool{true, false} {
				// The first host is down while the pool connects.
				var target atomic.Int64
				target.Store(int64(FreePort(c)))
				first, _ := switchingRelay(c, func() int { return int(target.Load()) }, func([]byte) bool { return false })
				db := poolAt(c, form, first, c.Pools.B.Port)
				target.Store(int64(c.Pools.B.Port))

				y := c.Row("b")
				var steps []Step
				for range 20 {
					steps = append(steps, Exec(db, y.Update(1)))
				}
				if commits {
					c.Transaction(steps...).OK()
					y.Is(120)
				} else {
					c.Transaction(append(steps, Fail(500))...).Fails("other", "failed on purpose")
					y.Is(100)
				}
			}
		}
	}},
	{Name: "JDBC/sessions: the driver may call the database a schema", Only: "jdbc+servlet+httpclient", On: []Engine{MySQL, MariaDB}, Run: func(c *C) {
		db := "b?databaseTerm=SCHEMA"
		if c.Engine == MariaDB {
			db = "b?useCatalogTerm=SCHEMA"
		}
		c.Script(Query(db, "SELECT 1")).OK()
		y := c.Row("b")
		add := Exec(db, y.Update(1))

		c.Transaction(add).OK()
		c.Holding(c.Call(add, Exec(db, "USE information_schema")), c.Call(add)).OK()
		y.Becomes(103)
	}},
}
