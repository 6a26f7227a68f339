// Package shop is the application that the recipe for Go tests.
package shop

import (
	"context"
	"database/sql"
	"net/http"
	"os"
	"testing"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	_ "github.com/jackc/pgx/v5/stdlib"
)

// newApp returns the application's handler, and a function that counts the bookings, of which there are none yet.
func newApp(t *testing.T) (http.Handler, func() int) {
	must := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}
	pool, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	must(err)
	db, outside := concordat.WrapDB(pool), concordat.Outside(context.Background())
	_, err = db.ExecContext(outside, "DELETE FROM bookings")
	must(err)

	routes := map[string]concordat.Route{"POST /bookings": {Incoming: concordat.Require}}
	service, err := concordat.NewService(concordat.ServiceConfig{Routes: routes})
	must(err)

	book := func(w http.ResponseWriter, r *http.Request) {
		if _, err := db.ExecContext(r.Context(), "INSERT INTO bookings DEFAULT VALUES"); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	}
	count := func() (n int) {
		must(db.QueryRowContext(outside, "SELECT count(*) FROM bookings").Scan(&n))
		return n
	}
	return service.Middleware(http.HandlerFunc(book)), count
}
