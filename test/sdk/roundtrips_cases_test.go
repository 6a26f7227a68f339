package sdk

import (
	"fmt"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// trips are the round trips between an application and its database for ten reads and a write, on a warm pool, with
// read waits off.
type trips struct {
	variant string
	engine  Engine
	// The request runs without a global transaction, as a caller's function, and as a service's handler.
	without, caller, service int
}

// roundTrips has the numbers that docs/reference/benchmarks.md quotes. A change of a library must not raise one by accident.
var roundTrips = map[string][]trips{
	"go": {
		{variant: "gorm+gin", engine: Postgres, without: 11, caller: 15, service: 14},
		{variant: "gorm+gin", engine: MySQL, without: 11, caller: 17, service: 17},
		{variant: "gorm+gin", engine: MariaDB, without: 11, caller: 15, service: 14},
	},
	"java": {
		{variant: "jdbc+servlet+httpclient", engine: Postgres, without: 11, caller: 14, service: 13},
		{variant: "jdbc+servlet+httpclient", engine: MySQL, without: 12, caller: 21, service: 21},
		{variant: "jdbc+servlet+httpclient", engine: MariaDB, without: 11, caller: 17, service: 16},
	},
	"python": {
		{variant: "django+wsgi+requests", engine: Postgres, without: 11, caller: 15, service: 14},
		// SQLAlchemy puts each of the eleven statements into a local transaction.
		{variant: "sqlalchemy-asyncio+fastapi+httpx", engine: MySQL, without: 33, caller: 38, service: 38},
		{variant: "sqlalchemy-asyncio+fastapi+httpx", engine: MariaDB, without: 33, caller: 38, service: 35},
	},
	"typescript": {
		{variant: "drizzle+express", engine: Postgres, without: 11, caller: 15, service: 14},
		{variant: "drizzle+express", engine: MySQL, without: 11, caller: 17, service: 17},
		{variant: "drizzle+express", engine: MariaDB, without: 11, caller: 15, service: 14},
		{variant: "prisma8+express", engine: Postgres, without: 11, caller: 15, service: 14},
	},
}

// roundTripCases returns a case for each of a language's entries in roundTrips.
func roundTripCases(language string) (cases []Case) {
	for _, want := range roundTrips[language] {
		name := fmt.Sprintf("round trips/ten reads and a write with %s on %s", want.variant, want.engine)
		cases = append(cases, Case{Name: name, Only: want.variant, On: []Engine{want.engine}, Run: func(c *C) { want.check(c) }})
	}
	return cases
}

// check counts the round trips of a new process.
func (want trips) check(c *C) {
	// The process is this case's alone, and only one connection of it passes the counter.
	pools := c.Pools
	counter := CountTrips(c, pools.B.Port)
	pools.B.Port = counter.Port
	pools.B.Size = 1
	app := c.StartApp(pools, noReadWaits)

	y := c.Row("b")
	steps := append(slices.Repeat([]Step{Query("b", y.Select())}, 10), y.Exec(1))
	requests := int64(0)

	count := func(request func()) int {
		return fewestTrips(func() int {
			before := counter.Trips.Load()
			request()
			requests++

			c.Eventually("the connection is back in its pool", func() bool {
				n, err := app.InUse(c.Context())
				return err == nil && n == 0
			})
			return int(counter.Trips.Load() - before)
		})
	}
	measure := func(role string, want int, request func()) {
		got := count(request)
		c.Logf("%s on %s, %s: %d round trips", c.Variant, c.Engine, role, got)
		c.Check(got == want, "%s: got %d round trips, want %d. If that is intended, change roundTrips and docs/reference/benchmarks.md", role, got, want)
	}

	measure("without a transaction", want.without, func() { c.PostTo(app, "/run", nil, steps...).OK() })
	measure("in a caller", want.caller, func() { c.PostTo(app, "/run", nil, Transaction(steps...).With("no_read_waits", true)).OK() })
	measure("in a service", want.service, func() {
		run := c.NewRun()
		run.App = app
		run.Call(steps...).OK()
		run.Commit(1)
	})

	if c.Engine == Postgres {
		got := count(func() { c.PostTo(app, "/run", nil, Transaction(steps...)).OK() })
		c.Logf("%s on %s, with reads that wait: %d round trips", c.Variant, c.Engine, got)
		c.Check(got <= want.caller+10, "ten reads that wait have added %d round trips", got-want.caller)

		// The first three reads after the write set a savepoint each, and the others share the third. In Java, the first two
		// carry theirs.
		trips := 107
		if c.Language == "java" {
			trips -= 2
		}
		steps = append([]Step{y.Exec(1)}, slices.Repeat([]Step{Query("b", y.Select())}, 100)...)
		measure("with 100 reads after the write", trips, func() { c.PostTo(app, "/run", nil, Transaction(steps...).With("no_read_waits", true)).OK() })
	}
	y.Is(100 + requests)
}

// fewestTrips returns the minimum of a fixed number of counts, on a warm pool. A single request may need more, because a
// pool checks an idle connection, or a driver prepares a frequent statement.
func fewestTrips(count func() int) int {
	const warmUps, runs = 6, 10
	counts := make([]int, warmUps+runs)
	for i := range counts {
		counts[i] = count()
	}
	return slices.Min(counts[warmUps:])
}
