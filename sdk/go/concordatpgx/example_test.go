package concordatpgx_test

import (
	"context"
	"log"
	"net/http"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
)

// A statement joins the transaction in its context. Behind Concordat's middleware, that is the caller's transaction.
func ExampleWrap() {
	pool, err := pgxpool.New(context.Background(), "postgres://seats@db.example/seats")
	if err != nil {
		log.Fatal(err)
	}
	db := concordatpgx.Wrap(pool)
	http.HandleFunc("POST /book", func(w http.ResponseWriter, r *http.Request) {
		if _, err := db.Exec(r.Context(), "UPDATE flight SET free = free - 1 WHERE name = $1", r.FormValue("flight")); err != nil {
			http.Error(w, "cannot book", http.StatusInternalServerError)
		}
	})
}
