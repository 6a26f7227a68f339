package concordat

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

func TestMain(m *testing.M) {
	for _, name := range []string{"HTTP_NODES", "CREDENTIALS", "TOKEN", "CA"} {
		os.Unsetenv("CONCORDAT_" + name)
	}
	os.Setenv("CONCORDAT_SIGNING_KEYS", keys[0]())
	cluster.StatusTimeout = time.Minute
	cluster.ReleaseWait = time.Minute
	os.Exit(m.Run())
}

var background = context.Background()

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n got %v\nwant %v", what, got, want)
	}
}

func is(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got the error %v, want %v", err, want)
	}
}

func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out: " + what)
		}
	}
}

// journal records the events that a test's fakes observe, in order.
type journal struct {
	mu      sync.Mutex
	entries []string
}

func (j *journal) add(entry string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.entries = append(j.entries, entry)
}

// matching returns the first match of pattern in each entry that has one, separated by " | ".
func (j *journal) matching(pattern string) string {
	j.mu.Lock()
	defer j.mu.Unlock()
	var found []string
	for _, entry := range j.entries {
		if match := regexp.MustCompile(pattern).FindString(entry); match != "" {
			found = append(found, match)
		}
	}
	return strings.Join(found, " | ")
}

// authority is a certificate authority for tests.
type authority struct {
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

func newAuthority(t testing.TB) *authority {
	a := &authority{}
	a.certificate, a.key = a.sign(t, &x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign})
	return a
}

func (a *authority) sign(t testing.TB, template *x509.Certificate) (*x509.Certificate, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	template.SerialNumber = big.NewInt(1)
	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().Add(time.Hour)
	parent := a.certificate
	signer := a.key
	if parent == nil {
		template.Subject.CommonName = "CA"
		parent = template
		signer = key
	}
	der, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer)
	must(t, err)
	certificate, err := x509.ParseCertificate(der)
	must(t, err)
	return certificate, key
}

func (a *authority) pem() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.certificate.Raw})
}

// issue returns a certificate and its key in PEM. identity is ROLE/NAME.
func (a *authority) issue(t testing.TB, identity, ip string) (certificate, key []byte) {
	issued, private := a.sign(t, &x509.Certificate{URIs: []*url.URL{{Scheme: "spiffe", Host: "test", Path: "/" + identity}}, IPAddresses: []net.IP{net.ParseIP(ip)}})
	der, err := x509.MarshalPKCS8PrivateKey(private)
	must(t, err)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issued.Raw}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
}

func (a *authority) credentials(t testing.TB, dir, name string) string {
	certificate, key := a.issue(t, "client/"+name, "127.0.0.1")
	return writeFile(t, dir, "client.pem", slices.Concat(certificate, a.pem(), key))
}

func writeFile(t testing.TB, dir, name string, content []byte) string {
	must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	return filepath.Join(dir, name)
}

// serve runs a server with TLS.
func (a *authority) serve(t testing.TB, identity, ip string, handler http.Handler) *httptest.Server {
	pair, err := tls.X509KeyPair(a.issue(t, identity, ip))
	must(t, err)
	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{pair}, ClientAuth: tls.VerifyClientCertIfGiven, ClientCAs: x509.NewCertPool()}
	server.TLS.ClientCAs.AddCert(a.certificate)
	server.StartTLS()
	t.Cleanup(server.Close)
	return server
}

// node is a fake cluster node. For each kind of call, it returns the scripted answers in order, and then repeats the
// last. An answer is an outcome, "STATUS [REASON [ACTION [rejected]]]", "drop", "free", or a JSON object.
type node struct {
	*journal
	name string

	mu     sync.Mutex
	script map[string][]string
	index  int
	before func(call string, req *http.Request, body cluster.Submission) // may be nil
}

const (
	leading    = `"ready": true, "leader": "n1"`
	following  = `"leader": "n1"`
	leaderless = `"leader": ""`
)

func (n *node) set(call string, answers ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.script[call] = answers
}

func (n *node) on(before func(call string, req *http.Request, body cluster.Submission)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.before = before
}

func (n *node) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	call := "get"
	switch {
	case req.URL.Path == "/v1/cluster":
		call = "status"
	case strings.HasSuffix(req.URL.Path, ":release"):
		call = "release"
	case strings.HasSuffix(req.URL.Path, ":check"):
		call = "check"
	case strings.HasSuffix(req.URL.Path, ":report"):
		call = "report"
	case req.Method == http.MethodPost:
		call = "submit"
	}
	var body cluster.Submission
	text, _ := io.ReadAll(req.Body)
	_ = json.Unmarshal(text, &body)
	n.add(call + "@" + n.name + " " + string(text))
	n.mu.Lock()
	answer := n.script[call][0]
	before := n.before
	if len(n.script[call]) > 1 {
		n.script[call] = n.script[call][1:]
	}
	n.index++
	index := n.index
	n.mu.Unlock()
	if before != nil {
		before(call, req, body)
	}
	var status int
	var reason, action, rejected string
	switch fields, _ := fmt.Sscan(answer, &status, &reason, &action, &rejected); {
	case answer == "drop":
		panic(http.ErrAbortHandler)
	case fields > 0:
		w.Header().Set("Location", "/elsewhere")
		w.WriteHeader(status)
		fmt.Fprintf(w, `{"message": "as scripted", "details": {"reason": %q, "action": %q, "rejected": "%t"}}`, reason, action, rejected != "")
	case call == "status":
		fmt.Fprintf(w, `{"index": "%d", "id_prefix": "app-", "cluster_id": "c", "timeline": "t", %s}`, index, answer)
	case answer == "free":
		fmt.Fprint(w, `{"free": true}`)
	case call == "check":
		fmt.Fprintf(w, `{"transaction": %s}`, transactionJSON(answer))
	default:
		fmt.Fprint(w, transactionJSON(answer))
	}
}

func transactionJSON(answer string) string {
	if strings.HasPrefix(answer, "{") {
		return answer
	}
	outcome, code, _ := strings.Cut(answer, " ")
	return fmt.Sprintf(`{"outcome": %q, "reason": {"code": %q, "participant": "kv", "message": "why"}}`, outcome, code)
}

// world is the test fixture: a client connected to fake nodes, and a wrapped pool on a fake PostgreSQL.
type world struct {
	*journal
	*Client
	ca       *authority
	nodes    []*node
	servers  []*httptest.Server
	database *database
	db       *sql.DB
}

func newWorld(t testing.TB, statuses ...string) *world {
	w := &world{journal: &journal{}, ca: newAuthority(t)}
	config := Config{Credentials: w.ca.credentials(t, t.TempDir(), "app")}
	if len(statuses) == 0 {
		statuses = []string{leading}
	}
	for i, status := range statuses {
		n := &node{journal: w.journal, name: fmt.Sprint("n", i+1), script: map[string][]string{
			"status": {status}, "submit": {"COMMIT"}, "release": {"ABORT"}, "get": {"404 NOT_FOUND"}, "check": {"free"}, "report": {"{}"},
		}}
		server := w.ca.serve(t, "node/"+n.name, "127.0.0.1", n)
		w.nodes = append(w.nodes, n)
		w.servers = append(w.servers, server)
		config.Nodes = append(config.Nodes, server.URL)
	}
	var err error
	w.Client, err = NewClient(config)
	must(t, err)
	t.Cleanup(w.Close)
	w.database, w.db = openDatabase(t, w.journal, "bank", Lenient())
	return w
}

// write is a transaction function that executes one UPDATE.
func (w *world) write(ctx context.Context) error {
	_, err := w.db.ExecContext(ctx, "UPDATE a")
	return err
}

// database is a fake PostgreSQL that implements Concordat's routines. Other queries return two rows.
type database struct {
	*journal
	participant string
	pool        *sql.DB
	probed      error // the error returned for the driver probe

	mu      sync.Mutex
	faults  map[string]error // errors to inject once, keyed by statement prefix
	outcome string

	protectedReads string // the result of the protected_reads routine
	listsSettings  bool
	refusal        error // the error of every begin, or nil
	markTakes      time.Duration
}

// markStatement starts the round trip that prepares a branch.
const markStatement = "CALL concordat.mark_branch"

type postgresError string

func (e postgresError) Error() string    { return "ERROR: " + string(e) }
func (e postgresError) SQLState() string { return string(e[:5]) }

// openDatabase returns a wrapped pool, and checks for leaked connections when the test ends.
func openDatabase(t testing.TB, j *journal, participant string, options ...DBOption) (*database, *sql.DB) {
	d := &database{journal: j, participant: participant, probed: postgresError("YC000"), faults: map[string]error{}, outcome: "prepared"}
	d.pool = sql.OpenDB(d)
	db := WrapDB(d.pool, options...)
	t.Cleanup(func() {
		eventually(t, "all connections are back", func() bool { return d.pool.Stats().InUse == 0 })
		must(t, db.Close())
	})
	return d, db
}

func (d *database) fail(statement string, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.faults[statement] = err
}

func (d *database) decide(outcome string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.outcome = outcome
}

func (d *database) Connect(context.Context) (driver.Conn, error) { return &fakeConn{database: d}, nil }
func (d *database) Driver() driver.Driver                        { return nil }

type fakeConn struct {
	driver.Conn
	*database
	run   string
	wrote bool // whether a hidden write has happened, as through a view
}

func (c *fakeConn) Close() error              { return nil }
func (c *fakeConn) Begin() (driver.Tx, error) { c.add("sql BEGIN"); return c, nil }
func (c *fakeConn) Commit() error             { c.add("sql COMMIT"); return nil }
func (c *fakeConn) Rollback() error           { c.add("sql ROLLBACK"); return nil }

func (c *fakeConn) ExecContext(ctx context.Context, text string, _ []driver.NamedValue) (driver.Result, error) {
	if strings.Contains(text, "YC000") {
		return nil, c.probed
	}
	c.add("sql " + text)
	if _, rest, ok := strings.Cut(text, "begin_branch('"); ok {
		c.run, _, _ = strings.Cut(rest, "'")
		c.wrote = false
		if c.refusal != nil {
			return nil, c.refusal
		}
		if c.listsSettings && !strings.Contains(text, "remember_settings") {
			return nil, postgresError("YC006 settings to compare")
		}
	}
	c.wrote = c.wrote || text == "TABLE writes"
	if text == "SLOW" {
		time.Sleep(100 * time.Millisecond) // paces: the statement takes longer than any short lock wait
	}
	if strings.Contains(text, markStatement) {
		time.Sleep(c.markTakes) // paces: the prepare is slow
	}
	if text == "SLEEP" {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return driver.RowsAffected(1), c.takeFault(text)
}

func (d *database) takeFault(text string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	for statement, err := range d.faults {
		if strings.HasPrefix(text, statement) || strings.Contains(text, "; "+statement) {
			delete(d.faults, statement)
			return err
		}
	}
	return nil
}

func (c *fakeConn) QueryContext(ctx context.Context, text string, _ []driver.NamedValue) (driver.Rows, error) {
	if strings.Contains(text, "VERSION()") {
		return &fakeRows{"PostgreSQL"}, nil
	}
	if strings.Contains(text, "protected_reads") {
		return &fakeRows{c.protectedReads}, c.takeFault(text)
	}
	if strings.Contains(text, "await_writers") {
		return &fakeRows{}, c.takeFault("await_writers")
	}
	if strings.Contains(text, "concordat.participant") {
		return &fakeRows{c.participant}, nil
	}
	if _, err := c.ExecContext(ctx, text, nil); err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case strings.Contains(text, "name_branch"):
		return &fakeRows{c.participant + "=" + c.run + ":owner:1:0123456789ab"}, nil
	case strings.Contains(text, "shared_reads_have_written(2,"): // no test's second call writes before a failing read
		return &fakeRows{"false"}, nil
	case strings.Contains(text, "savepoint_has_written"), strings.Contains(text, "shared_reads_have_written"):
		return &fakeRows{fmt.Sprint(c.wrote)}, nil
	case strings.Contains(text, "suspend_settings"):
		return &fakeRows{"ab"}, nil
	case strings.Contains(text, "branch_outcome"):
		return &fakeRows{c.outcome}, nil
	}
	return &fakeRows{"1", "2"}, nil
}

type fakeRows []string

func (r *fakeRows) Columns() []string { return []string{"value"} }
func (r *fakeRows) Close() error      { return nil }

func (r *fakeRows) Next(row []driver.Value) error {
	if len(*r) == 0 {
		return io.EOF
	}
	row[0], *r = (*r)[0], (*r)[1:]
	return nil
}
