package concordat

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestNoErrorOfAWaitReachesAnOrdinaryRequest(t *testing.T) {
	const read = "SELECT n FROM a"
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		_, err := w.db.ExecContext(ctx, read)
		must(t, err)
		return w.write(ctx)
	})
	must(t, err)

	service, err := NewService(ServiceConfig{})
	must(t, err)
	handler := service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		tx, err := w.db.BeginTx(req.Context(), nil)
		must(t, err)
		for range 2 {
			_, err = tx.Exec(read)
			must(t, err)
		}
		must(t, tx.Commit())
	}))
	sqlOf := func(method string, fault error) string {
		w.entries = nil
		w.database.fail("await_writers", fault)
		handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(method, "/", nil))
		return w.matching(`ROLLBACK.*|(RELEASE )?SAVEPOINT|SELECT n`)
	}

	equal(t, "a GET", sqlOf("GET", nil), "SELECT n | SELECT n")
	equal(t, "a POST", sqlOf("POST", nil), "SELECT n | SAVEPOINT | RELEASE SAVEPOINT | SELECT n")
	equal(t, "a failed wait", sqlOf("POST", postgresError("57014")), "ROLLBACK AND CHAIN | SELECT n | SAVEPOINT | RELEASE SAVEPOINT | SELECT n")
	equal(t, "a missing routine", sqlOf("POST", postgresError("42883")), "ROLLBACK AND CHAIN | SELECT n | SELECT n")
	equal(t, "the next POST", sqlOf("POST", nil), "SELECT n | SELECT n")
}
