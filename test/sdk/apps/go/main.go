// Command go is the test application of the Go library. test/sdk/README.md specifies it.
//
// A variant is ACCESS+WEB. ACCESS is sql, pq, gorm, gorm-prepared, sqlc, pgx or sqlc-pgx. WEB is http, gin, echo, or
// gzip-outside and gzip-inside, which are net/http with compression on either side of the middleware.
package main

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/signal"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/klauspost/compress/gzhttp"
	"github.com/labstack/echo/v4"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho"
	"github.com/concordat-tx/concordat/sdk/go/concordatgin"
)

var (
	pools   = map[string]pool{}
	service *concordat.Service
	tracer  = newTracer()
	// transport keeps a connection for each case that runs at a time.
	transport = &http.Transport{MaxIdleConnsPerHost: 128}
)

func main() {
	access, web, _ := strings.Cut(os.Getenv("VARIANT"), "+")
	var configs map[string]poolConfig
	if err := json.Unmarshal([]byte(os.Getenv("POOLS")), &configs); err != nil {
		log.Fatal("POOLS: ", err)
	}
	for name, config := range configs {
		var options []concordat.DBOption
		if name != "strict" {
			options = append(options, concordat.Lenient())
		}
		if config.Participant != "" {
			options = append(options, concordat.WithParticipant(config.Participant))
		}
		p, err := open(access, config, options)
		if err != nil {
			log.Fatal(err)
		}
		pools[name] = p
	}
	if role := os.Getenv("QUEUE"); role != "" {
		if err := openQueue(configs["a"], role == "worker"); err != nil {
			log.Fatal(err)
		}
	}
	// The default client reads the environment now, so that the others get no credentials from it.
	if _, err := client(nil); err != nil {
		log.Fatal(err)
	}
	_ = os.Unsetenv("CONCORDAT_CREDENTIALS")

	var err error
	if service, err = newService(); err != nil {
		log.Fatal(err)
	}
	serve(router(web))
}

var levels = map[string]sql.IsolationLevel{
	"read-uncommitted": sql.LevelReadUncommitted,
	"read-committed":   sql.LevelReadCommitted,
	"repeatable-read":  sql.LevelRepeatableRead,
	"serializable":     sql.LevelSerializable,
}

func newService() (*concordat.Service, error) {
	config := concordat.ServiceConfig{
		Name:    os.Getenv("SERVICE_NAME"),
		Tracer:  tracer,
		Default: concordat.Route{MaxTimeout: 30 * time.Second, NoReadWaits: os.Getenv("NO_READ_WAITS") != ""},
		Routes: map[string]concordat.Route{
			"/required":      {Incoming: concordat.Require},
			"/ignored":       {Incoming: concordat.Ignore},
			"/independent":   {Incoming: concordat.Accept, Independent: true},
			"/no_read_waits": {Incoming: concordat.Accept, NoReadWaits: true, DiscardDeclinedWrites: true},
		},
	}
	for _, path := range []string{"/run", "/default", "/idle", "/guarded", "/headers", "/gateway"} {
		config.Routes[path] = concordat.Route{Incoming: concordat.Accept, DiscardDeclinedWrites: path != "/default"}
	}
	for name, level := range levels {
		config.Routes["/"+name] = concordat.Route{Incoming: concordat.Accept, Isolation: level, DiscardDeclinedWrites: true}
	}
	if n, err := strconv.Atoi(os.Getenv("MAX_HOLDS")); err == nil {
		config.MaxHolds = &n
	}

	// Only the test mode lets a service start without a key. A case checks that it then joins nothing.
	if os.Getenv("CONCORDAT_SIGNING_KEYS") == "" {
		concordat.NewTestClient(concordat.TestConfig{})
	}
	return concordat.NewService(config)
}

// serve stops gracefully on SIGTERM.
func serve(handler http.Handler) {
	terminated, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	server := &http.Server{Addr: "127.0.0.1:" + os.Getenv("PORT"), Handler: handler, ErrorLog: log.New(io.Discard, "", 0)} // scripts panic
	go func() {
		if err := server.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
			log.Fatal(err)
		}
	}()
	<-terminated.Done()

	draining, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_ = service.Drain(draining) // the callers of the remaining holds retry

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	transport.CloseIdleConnections() // Shutdown would wait for those to this process that were never used
	if err := errors.Join(server.Shutdown(ctx), concordat.WaitForCallbacks(ctx)); err != nil {
		log.Print(err)
	}
}

var scriptPaths = []string{"/run", "/default", "/idle", "/required", "/refused", "/serializable", "/repeatable-read", "/read-committed", "/read-uncommitted", "/guarded", "/independent", "/no_read_waits"}

// guard is the application's authentication, for the route /guarded.
func guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		authorized := r.Method != http.MethodOptions && r.Header.Get("Authorization") == "Bearer secret"
		if r.URL.Path == "/guarded" && !authorized {
			http.Error(w, "unauthorized", http.StatusUnauthorized)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func router(web string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /pools", servePools)
	mux.Handle("POST /gateway", gateway)
	mux.HandleFunc("/headers", serveHeaders)
	mux.HandleFunc("/ignored", serveHeaders)
	for _, path := range scriptPaths {
		mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) { serveScript(context.Background(), w, r) })
	}

	switch web {
	case "gin":
		return service.Middleware(guard(ginRouter()))
	case "echo":
		e := echo.New()
		e.Use(echo.WrapMiddleware(service.Middleware))
		concordatecho.ReportErrors(e)
		e.Any("/*", echo.WrapHandler(guard(mux)))
		return e
	case "gzip-outside":
		return gzhttp.GzipHandler(service.Middleware(guard(mux)))
	case "gzip-inside":
		return service.Middleware(gzhttp.GzipHandler(guard(mux)))
	}
	return service.Middleware(guard(mux))
}

func ginRouter() http.Handler {
	gin.SetMode(gin.ReleaseMode)
	engine := gin.New()
	engine.Use(gin.RecoveryWithWriter(nil), concordatgin.ReportErrors)

	engine.GET("/pools", gin.WrapF(servePools))
	engine.POST("/gateway", gin.WrapH(gateway))
	engine.Any("/headers", gin.WrapF(serveHeaders))
	engine.Any("/ignored", gin.WrapF(serveHeaders))
	for _, path := range scriptPaths {
		// A *gin.Context is a context.Context, but it hides the values of the request.
		engine.Any(path, func(c *gin.Context) { serveScript(c, c.Writer, c.Request) })
	}
	return engine
}

// gateway is a reverse proxy for the route /run.
var gateway = &httputil.ReverseProxy{
	Transport: concordat.Transport(transport),
	Rewrite:   func(r *httputil.ProxyRequest) { r.Out.URL = &url.URL{Scheme: "http", Host: r.In.Host, Path: "/run"} },
}

func servePools(w http.ResponseWriter, _ *http.Request) {
	inUse := 0
	for _, p := range pools {
		inUse += p.inUse()
	}
	_ = json.NewEncoder(w).Encode(map[string]int{"in_use": inUse})
}

func serveHeaders(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "max-age=60")
	fmt.Fprintf(w, `{"results": ["%t", "%t"]}`, concordat.InTransaction(r.Context()), r.Header[concordat.TransactionHeader] != nil)
}

// serveScript runs a script. lost is the context that a careless handler would use.
func serveScript(lost context.Context, w http.ResponseWriter, r *http.Request) {
	defer func() {
		if p := recover(); p != nil {
			if p != failure(0) {
				log.Printf("panic: %v\n%s", p, debug.Stack())
			}
			panic(p)
		}
	}()
	ctx := r.Context()
	var script step
	if err := json.NewDecoder(r.Body).Decode(&script); err != nil && err != io.EOF {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	report := &report{Results: []*string{}}
	w.Header().Set("Content-Type", "application/json")
	err := scope{report: report, response: w, lost: lost}.run(ctx, script.Steps)
	if c, isGin := lost.(*gin.Context); isGin && errors.Is(err, errThrown) {
		_ = c.Error(err)
		report.yield(new("handled"))
	} else if err != nil {
		var status failure
		errors.As(err, &status)
		w.WriteHeader(cmp.Or(int(status), http.StatusInternalServerError))
		report.fail(err)
	}
	_, _ = w.Write(report.encode())
}

// post sends a JSON body.
func post(ctx context.Context, client *http.Client, url string, headers map[string]string, body []byte) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	for name, value := range headers {
		request.Header.Set(name, value)
	}
	return client.Do(request)
}
