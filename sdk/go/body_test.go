package concordat

import (
	"context"
	"errors"
	"io"
	"net/http"
	"testing"
	"time"
)

func TestErrorAfterTheServiceHasSucceeded(t *testing.T) {
	rejected := errors.New("no redirects")
	for name, c := range map[string]struct {
		path          string
		checkRedirect error
		closeEarly    bool
		call, run     error
	}{
		"body breaks off":                  {path: "/write?short=1", call: io.ErrUnexpectedEOF, run: ErrRollbackOnly},
		"body breaks off after a redirect": {path: "/write?to=/read?short=1", call: io.ErrUnexpectedEOF, run: ErrRollbackOnly},
		"body of a read breaks off":        {path: "/read?short=1", call: io.ErrUnexpectedEOF},
		"body is closed early":             {path: "/write?short=1", closeEarly: true},
		"redirect is followed":             {path: "/write?to=/read&short=1"},
		"redirect is returned":             {path: "/write?to=/read", checkRedirect: http.ErrUseLastResponse},
		"redirect is rejected":             {path: "/write?to=/read", checkRedirect: rejected, call: rejected, run: ErrRollbackOnly},
		"redirect of a read is rejected":   {path: "/read?to=/read", checkRedirect: rejected, call: rejected},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			url := serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
				if req.URL.Path == "/write" {
					is(t, w.write(req.Context()), nil)
				}
				if req.FormValue("short") != "" {
					rw.Header().Set("Content-Length", "1000")
				}
				if to := req.FormValue("to"); to != "" {
					http.Redirect(rw, req, to, http.StatusSeeOther)
				}
				_, _ = io.WriteString(rw, "body")
			})))
			client := &http.Client{
				Transport:     Transport(nil),
				Timeout:       time.Minute, // a timeout makes the client wrap the body
				CheckRedirect: func(*http.Request, []*http.Request) error { return c.checkRedirect },
			}

			ignoreError := func(ctx context.Context) error {
				req, _ := http.NewRequestWithContext(ctx, http.MethodGet, url+c.path, nil)
				resp, err := client.Do(req)
				if err == nil {
					defer resp.Body.Close()
					if !c.closeEarly {
						_, err = io.ReadAll(resp.Body)
					}
				}
				is(t, err, c.call)
				return nil
			}
			_, err := w.Transaction(background, ignoreError)
			is(t, err, c.run)
			_, err = w.Transaction(background, ignoreError, WithHold())
			is(t, err, c.run)
		})
	}
}
