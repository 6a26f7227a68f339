package concordat

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// newTestClient is like NewTestClient, but turns test mode off again when the test ends.
func newTestClient(t *testing.T, config TestConfig) *Client {
	t.Cleanup(func() { request.TestMode.Store(false) })
	return NewTestClient(config)
}

func TestTestMode(t *testing.T) {
	t.Setenv("CONCORDAT_SIGNING_KEYS", "")
	j := &journal{}
	_, db := openDatabase(t, j, "bank")
	client := newTestClient(t, TestConfig{ForceRetry: true, OnBranch: func(b Branch) { j.add(fmt.Sprintf("payload %s", b.Payload)) }})
	defer client.Close()

	url := serve(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { j.add("call" + req.Header.Get(TransactionHeader)) }))
	handler := onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { play(req.Context(), db, "UPDATE") }))
	work := func(ctx context.Context) error {
		handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/", nil))
		_, _, err := fetch(ctx, url)
		return errors.Join(err, AddBranch(ctx, Branch{"kv", 1}), AfterCommit(ctx, func(context.Context) { j.add("callback") }))
	}
	expect := func(want string) {
		t.Helper()
		equal(t, "steps", short(j.matching(`^call.*|^payload.*|BEGIN|UPDATE|COMMIT|ROLLBACK|concordat\.`)), want)
		j.entries = nil
	}

	_, err := client.Transaction(background, work, WithID("a"), withRetries)
	must(t, err)
	expect("BEGIN UPDATE call ROLLBACK BEGIN UPDATE call COMMIT payload 1 callback")

	_, err = client.Transaction(background, work, WithID("a"))
	is(t, err, ErrAlreadyCommitted)
	_, err = client.Get(background, "b")
	is(t, err, ErrNotFound)

	_, err = client.Transaction(background, work)
	must(t, err)
	expect("BEGIN UPDATE call COMMIT payload 1 callback")

	_, err = client.Transaction(background, func(ctx context.Context) error { return errors.Join(work(ctx), SetRollbackOnly(ctx)) })
	is(t, err, ErrRollbackOnly)
	expect("BEGIN UPDATE call ROLLBACK")
}

func TestRoutesInTestMode(t *testing.T) {
	j := &journal{}
	_, db := openDatabase(t, j, "bank")
	client := newTestClient(t, TestConfig{})
	service, err := NewService(ServiceConfig{Routes: map[string]Route{"POST /": {Incoming: Require}}})
	must(t, err)

	handler := service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		status, _ := strconv.Atoi(req.URL.Path[1:])
		if status == http.StatusGone {
			must(t, AfterRollback(req.Context(), func(context.Context) {}))
		} else if status != http.StatusNotFound {
			play(req.Context(), db, "UPDATE")
		}
		w.WriteHeader(status)
	}))
	send := func(ctx context.Context, method string, status int) int {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, httptest.NewRequestWithContext(ctx, method, fmt.Sprint("/", status), nil))
		return response.Code
	}

	_, err = client.Transaction(background, func(ctx context.Context) error {
		equal(t, "a route that does not declare the level", send(ctx, "POST", 200), 403)
		return nil
	}, WithIsolation(sql.LevelSerializable))
	must(t, err)

	post := func(result error, statuses ...int) error {
		_, err := client.Transaction(background, func(ctx context.Context) error {
			equal(t, "a route that takes no part", send(ctx, "PUT", 200), 403)
			for _, status := range statuses {
				equal(t, "status", send(ctx, "POST", status), status)
			}
			return result
		})
		return err
	}

	declined := errors.New("declined")
	mentions(t, post(nil, 409), "fail too")
	mentions(t, post(nil, 410), "fail too")
	equal(t, "error", post(declined, 200, 409), declined)
	must(t, post(nil, 200, 404))
	equal(t, "outside a transaction", send(background, "POST", 404), 404)
	equal(t, "steps", short(j.matching(`UPDATE|COMMIT|ROLLBACK`)), "UPDATE ROLLBACK UPDATE UPDATE ROLLBACK UPDATE COMMIT")
}

func TestTestModeLeavesTimeForADebugger(t *testing.T) {
	_, err := newTestClient(t, TestConfig{}).Transaction(background, func(ctx context.Context) error {
		if deadline, _ := ctx.Deadline(); time.Until(deadline) < 30*time.Minute {
			t.Errorf("the run ends at %v", deadline)
		}
		return nil
	})
	must(t, err)
}

func TestCurrentID(t *testing.T) {
	client := newTestClient(t, TestConfig{})
	defer client.Close()

	var inRun, inOutside string
	result, _ := client.Transaction(background, func(ctx context.Context) error {
		inRun = CurrentID(ctx)
		inOutside = CurrentID(Outside(ctx))
		return errors.New("declined")
	}, WithID("order-1"))
	equal(t, "ids", fmt.Sprintf("%q %q %q", result.ID, inRun, inOutside), `"order-1" "order-1" ""`)
}
