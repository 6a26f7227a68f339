package concordat

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// surveyOf serves POST /orders/N in a survey: it calls work, and responds with the status N. The returned function sends
// a request, and returns its status and its records, in which the comment on a line takes the place of that site.
func surveyOf(t *testing.T, route Route, work func(ctx context.Context)) func(status int) string {
	file := writeFile(t, t.TempDir(), "records", nil)
	t.Setenv("CONCORDAT_SURVEY", file)
	source, err := os.ReadFile("survey_test.go")
	must(t, err)

	mux := http.NewServeMux()
	mux.HandleFunc("POST /orders/{status}", func(w http.ResponseWriter, req *http.Request) {
		work(req.Context())
		status, _ := strconv.Atoi(req.PathValue("status"))
		w.WriteHeader(status)
	})
	service, err := NewService(ServiceConfig{Default: route})
	must(t, err)

	return func(status int) string {
		response := httptest.NewRecorder()
		service.Middleware(mux).ServeHTTP(response, httptest.NewRequest("POST", fmt.Sprint("/orders/", status), nil))
		records, err := os.ReadFile(file)
		must(t, err)
		must(t, os.Truncate(file, 0))

		lines := []string{strconv.Itoa(response.Code)}
		for decoder := json.NewDecoder(bytes.NewReader(records)); decoder.More(); {
			var r struct {
				Event, Message, Site, Route string
				Database                    bool
			}
			if must(t, decoder.Decode(&r)); r.Event == "statement" {
				continue
			}
			if line, err := strconv.Atoi(strings.TrimPrefix(filepath.Base(r.Site), "survey_test.go:")); err == nil {
				_, r.Site, _ = strings.Cut(strings.Split(string(source), "\n")[line-1], "// ")
			}
			words := fmt.Sprintf("%s %s %s %.22s", r.Event, r.Route, r.Site, r.Message)
			lines = append(lines, strings.Join(strings.Fields(words), " ")+map[bool]string{true: " (database)"}[r.Database])
		}
		return strings.Join(lines, "; ")
	}
}

func TestSurveyRecordsDiscardedWrites(t *testing.T) {
	j := &journal{}
	_, db := openDatabase(t, j, "bank")
	write := func(ctx context.Context) {
		_, err := db.ExecContext(ctx, "UPDATE kept") // kept
		must(t, err)
		tx, err := db.BeginTx(ctx, nil)
		must(t, err)
		_, err = tx.ExecContext(ctx, "UPDATE undone")
		must(t, err)
		must(t, tx.Rollback())
		must(t, AfterCommit(ctx, func(context.Context) { j.add("callback") }))
	}
	equal(t, "outside test mode", surveyOf(t, Route{}, func(context.Context) {})(402), "402")

	newTestClient(t, TestConfig{})
	post := surveyOf(t, Route{}, write)
	equal(t, "a success", post(201), "201; end POST /orders/{status} (database)")
	equal(t, "a decline", post(402), "402; discard kept; end POST /orders/{status} (database)")
	equal(t, "the endings", short(j.matching(`COMMIT$|ROLLBACK$|^callback`)), "COMMIT callback ROLLBACK")

	equal(t, "a write that may be lost", surveyOf(t, Route{Incoming: Require, DiscardDeclinedWrites: true}, write)(402), "402; end POST /orders/{status} (database)")
	equal(t, "an ignored route", surveyOf(t, Route{Incoming: Ignore}, write)(402), "402")
}

func TestSurveyRecordsRefusals(t *testing.T) {
	newTestClient(t, TestConfig{})
	_, db := openDatabase(t, &journal{}, "bank")
	_, lenient := openDatabase(t, &journal{}, "shop", Lenient())
	const end = "; end POST /orders/{status}"

	for want, work := range map[string]func(context.Context){
		"200; refusal strict the pool is strict, an" + end: func(context.Context) {
			_, _ = db.Exec("UPDATE") // strict
		},
		"200; refusal lenient this statement or call" + end: func(context.Context) {
			_, _ = lenient.Exec("UPDATE") // lenient
		},
		"200; refusal payload concordat: only the ca" + end: func(ctx context.Context) {
			_ = AddBranch(ctx, Branch{"kv", 1}) // payload
		},
		"500; refusal a service learns the o" + end + " a service learns the o": func(ctx context.Context) {
			_ = AfterCommit(ctx, func(context.Context) {})
		},
	} {
		equal(t, "records", surveyOf(t, Route{}, work)(200), want)
	}

	hidden := surveyOf(t, Route{}, func(ctx context.Context) {
		_, _ = db.ExecContext(ctx, "COMMIT PREPARED 'x'") // hidden
	})(200)
	if !strings.HasPrefix(hidden, "500; refusal hidden ") {
		t.Errorf("a refusal that the handler ignores has the records %q", hidden)
	}
}

func TestSurveyRecordsEachShapeOnce(t *testing.T) {
	newTestClient(t, TestConfig{})
	_, db := openDatabase(t, &journal{}, "bank")
	work := func(ctx context.Context) {
		for _, text := range []string{"SELECT max(id) FROM t WHERE a = 1", "SELECT max(id) FROM t WHERE a = 2", "SELECT " + strings.Repeat("a", 64<<10)} {
			_, err := db.ExecContext(ctx, text)
			must(t, err)
		}
	}

	file := writeFile(t, t.TempDir(), "records", nil)
	t.Setenv("CONCORDAT_SURVEY", file)
	service, err := NewService(ServiceConfig{})
	must(t, err)
	handler := service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { work(req.Context()) }))
	for range 2 {
		work(Outside(background))
		handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
	}

	records, err := os.ReadFile(file)
	must(t, err)
	var got []string
	for decoder := json.NewDecoder(bytes.NewReader(records)); decoder.More(); {
		var r struct{ Event, Request, SQL, Site string }
		if must(t, decoder.Decode(&r)); r.Event == "statement" {
			got = append(got, fmt.Sprintf("%t %t %s", r.Request != "", strings.Contains(r.Site, "survey_test.go:"), r.SQL))
		}
	}
	equal(t, "in a request, with a site", strings.Join(got, "; "), "false true SELECT max(id) FROM t WHERE a = 1; true true SELECT max(id) FROM t WHERE a = 1")
}
