package python

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	runtime "github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/test/cluster"
)

// serveSeats runs "seats" as a Go service with the API of service.py. Its first call meets a conflict.
func (f *fixture) serveSeats() (url string) {
	store, err := kv.Open(f.T.TempDir(), kv.Options{Kind: "kv", Handler: kv.Operations, Name: "seats"})
	must(f.T, err)
	served := make(chan error)
	go func() {
		served <- runtime.Serve(f.T.Context(), runtime.Service{Config: runtime.Config{Name: "seats", ResourceManager: store}, Nodes: f.Addresses(), Listen: "127.0.0.1:0"})
	}()
	var called atomic.Bool
	server := httptest.NewServer(interactive.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body struct {
			Key   string
			Delta int64
		}
		_ = json.NewDecoder(r.Body).Decode(&body)
		if err := store.Do(r.Context(), func(tx *kv.Tx) error {
			if !called.Swap(true) {
				return runtime.Conflict("the first call")
			}
			_, err := tx.Add(body.Key, body.Delta, new(int64), nil)
			return err
		}); err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
		}
	})))
	f.T.Cleanup(func() {
		server.Close()
		if err := errors.Join(<-served, store.Close()); err != nil {
			f.T.Error(err)
		}
	})
	f.Reachable(2)
	return server.URL
}

// TestInteractive runs callers in Python and Go over a service in each language.
func TestInteractive(t *testing.T) {
	t.Parallel()
	address := freeAddress(t)
	f := newFixture(t, nil, "service.py", "--http", address)
	stock, seats := "http://"+address, f.serveSeats()
	caller := func(want string, changes ...string) {
		t.Helper()
		nodes := "https://" + freeAddress(t) + ",https://" + f.Follower().HTTP // the first one is down
		args := append([]string{
			"-E", "-S", filepath.Join(example, "caller.py"), // it needs only the standard library
			"--nodes", nodes, "--credentials", f.Credentials.File(auth.Operator.Named("admin")), "k",
		}, changes...)
		if out, err := exec.CommandContext(cluster.Within(t, cluster.Patience), python, args...).CombinedOutput(); !strings.Contains(string(out), want) {
			t.Fatalf("caller.py %v: %v: %s, want %q", changes, err, out, want)
		}
	}
	caller("committed: 5 3", stock+"=5", stock+"=-2", seats+"=3")
	caller("would be -1", seats+"=1", stock+"=-4")
	caller("less than the minimum", stock+"=1", seats+"=-4")
	f.expectValue("k", 3)

	add := func(ctx context.Context, url string) error {
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(`{"key": "k", "delta": 1}`))
		resp, err := interactive.Transport{}.RoundTrip(req)
		if err == nil && (resp.Body.Close() != nil || resp.StatusCode != http.StatusOK) {
			err = fmt.Errorf("%s: %s", url, resp.Status)
		}
		return err
	}
	// The first run needs a Release, and the second drops a receipt. Only the third may commit.
	runs := 0
	err := f.Client.Transaction(t.Context(), func(ctx context.Context) error {
		if err := errors.Join(add(ctx, stock), add(ctx, seats)); err != nil {
			return err
		}
		scope := interactive.FromContext(ctx)
		switch runs++; runs {
		case 1:
			_ = scope.Start()
			scope.Finish(interactive.Report{Failure: interactive.Conflict}, "")
		case 2:
			return add(interactive.NewContext(ctx, interactive.NewScope(scope.Transaction)), stock)
		}
		return nil
	}, client.WithIdleTimeout(interactive.MaxIdleTimeout))
	if err != nil || runs != 3 {
		t.Errorf("%d runs ended with %v, want a commit of the third", runs, err)
	}
	f.expectValue("k", 4)
}
