package concordat

import (
	"context"
	"database/sql"
	"log"
	"net/http"
	"strings"
	"testing"
	"time"
)

// Write lets a journal collect the log.
func (j *journal) Write(line []byte) (int, error) {
	j.add(string(line))
	return len(line), nil
}

func captureLog(t *testing.T) *journal {
	logged := &journal{}
	previous := log.Writer()
	log.SetOutput(logged)
	t.Cleanup(func() { log.SetOutput(previous) })
	return logged
}

func TestLenientPoolLogsEachPlaceWithoutAContextOnce(t *testing.T) {
	w := newWorld(t)
	logged := captureLog(t)
	url := serve(t, onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { is(t, w.write(req.Context()), nil) })))

	// Code that follows the warning's advice is not logged.
	_, _, err := fetch(background, url)
	must(t, err)
	must(t, w.write(Outside(background)))
	_, err = w.Transaction(background, w.write)
	must(t, err)
	equal(t, "log", logged.matching("lenient"), "")

	for range 3 {
		must(t, w.write(background))
		must(t, w.write(background))
	}
	equal(t, "places", strings.Count(logged.matching(`pool_test\.go:\d+`), "pool_test.go"), 2)
	equal(t, "calls of dependencies", logged.matching("database/sql"), "")
}

// This test pins down the limitation that the documentation of Lenient describes.
func TestLenientPoolRefusesOnlyOnTheGoroutineOfTheMiddleware(t *testing.T) {
	w := newWorld(t)
	logged := captureLog(t)
	results := make(chan error, 1)
	careless := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { results <- w.write(context.Background()) })
	call := func(handler http.Handler) error {
		_, err := w.Transaction(background, fetchAll(serve(t, handler)))
		must(t, err)
		return <-results
	}

	is(t, call(http.TimeoutHandler(onAllRoutes(t, careless), time.Hour, "")), ErrNoTransaction)
	equal(t, "log", logged.matching("lenient"), "")

	must(t, call(onAllRoutes(t, http.TimeoutHandler(careless, time.Hour, ""))))
	equal(t, "log", logged.matching("lenient"), "lenient")
}

func TestLimitsOnTheWrappedPoolAreLogged(t *testing.T) {
	const clients = 16
	for name, c := range map[string]struct {
		set  func(own, wrapped *sql.DB)
		want string
	}{
		"open":               {func(own, wrapped *sql.DB) { own.SetMaxIdleConns(clients); wrapped.SetMaxOpenConns(clients) }, "a limit is set"},
		"idle, reached":      {func(own, wrapped *sql.DB) { own.SetMaxIdleConns(clients); wrapped.SetMaxIdleConns(1) }, "a limit is set"},
		"idle, sufficient":   {func(_, wrapped *sql.DB) { wrapped.SetMaxIdleConns(clients) }, "keeps closing"},
		"none idle, for pgx": {func(own, _ *sql.DB) { own.SetMaxIdleConns(0) }, ""},
		"as advised":         {func(own, _ *sql.DB) { own.SetMaxOpenConns(clients); own.SetMaxIdleConns(clients) }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			logged := captureLog(t)
			d, db := openDatabase(t, &journal{}, "bank")
			c.set(d.pool, db)

			for range 100 {
				var open []*sql.Tx
				for range clients {
					tx, err := db.BeginTx(Outside(background), nil)
					must(t, err)
					open = append(open, tx)
				}
				for _, tx := range open {
					must(t, tx.Commit())
				}
			}
			equal(t, "log", logged.matching("a limit is set|keeps closing"), c.want)
		})
	}
}
