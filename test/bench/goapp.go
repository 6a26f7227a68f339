package main

import (
	"bufio"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/rpc/auth"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// The roles in which this program is the application in Go of libraryCost, or its floor. They take the DSNs of two databases.
const transferRole, floorRole = "transfer", "floor"

func runTransfers(ctx context.Context, dsns []string) error {
	return try(func() {
		client := must(concordat.NewClient(concordat.Config{}))
		pools := []*sql.DB{concordat.WrapDB(openLedger(dsns[0])), concordat.WrapDB(openLedger(dsns[1]))}

		transfer := func(account uint64) error {
			_, err := client.Transaction(ctx, func(ctx context.Context) error {
				return inOrder(func(i int) error { return updateLedger(ctx, pools[i], i, account) })
			})
			return err
		}

		service := must(concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Accept}}))
		serveApplication(ctx, transfer, service.Middleware(depositHandler(func(_ http.ResponseWriter, r *http.Request, account uint64) {
			check(updateLedger(r.Context(), pools[1], 1, account))
		})))
	})
}

func runFloor(ctx context.Context, dsns []string) error {
	return try(func() {
		tls := must(auth.Load(os.Getenv("CONCORDAT_CREDENTIALS"))).TLSConfig()
		f := floor{
			pools: [2]*sql.DB{openLedger(dsns[0]), openLedger(dsns[1])},
			node:  &http.Client{Transport: &http.Transport{TLSClientConfig: tls, MaxIdleConnsPerHost: usualCallers}},
		}
		serveApplication(ctx, func(account uint64) error { return try(func() { f.transfer(account) }) }, depositHandler(f.deposit))
	})
}

// floor sends the messages of floorBed.messages.
type floor struct {
	pools [2]*sql.DB
	node  *http.Client
}

// newRun returns what fills in the placeholders of a new transaction.
func newRun() *strings.Replacer {
	var random [17]byte
	rand.Read(random[:])
	return strings.NewReplacer("{id}", hex.EncodeToString(random[:10]), "{run}", hex.EncodeToString(random[10:]))
}

func (f floor) transfer(account uint64) {
	run := newRun()
	var branches [2]*sql.Conn
	for i := range branches {
		branches[i] = f.begin(i, run, account)
		defer branches[i].Close()
	}
	for i, conn := range branches {
		check(send(conn, run, "FLOOR_PREPARE_"+strconv.Itoa(i)))
	}

	response := must(f.node.Post(os.Getenv("FLOOR_URL"), "application/json", strings.NewReader(run.Replace(os.Getenv("FLOOR_SUBMIT")))))
	defer response.Body.Close()
	var answer struct{ Outcome string }
	if check(json.NewDecoder(response.Body).Decode(&answer)); answer.Outcome != "COMMIT" {
		check(fmt.Errorf("%s with the outcome %q", response.Status, answer.Outcome))
	}

	for i, conn := range branches {
		_ = send(conn, run, "FLOOR_COMMIT_"+strconv.Itoa(i)) // the agent may have been first
	}
}

func (f floor) deposit(w http.ResponseWriter, r *http.Request, account uint64) {
	header, signature, _ := strings.Cut(r.Header.Get("Concordat-Transaction"), ";sig=")
	if !hmac.Equal([]byte(signature), []byte(sign("concordat-request\nPOST\n"+header))) {
		check(errors.New("the signature is wrong"))
	}
	names, _, _ := strings.Cut(header, ";")
	run := strings.NewReplacer("{id}:{run}", names)

	conn := f.begin(1, run, account)
	defer conn.Close()
	check(send(conn, run, "FLOOR_PREPARE_1"))

	receipts := run.Replace(os.Getenv("FLOOR_RECEIPTS"))
	w.Header().Set("Concordat-Receipts", receipts+";sig="+sign("concordat-response\n"+signature+"\n"+receipts))
}

// begin begins a branch in database i, and updates an account.
func (f floor) begin(i int, run *strings.Replacer, account uint64) *sql.Conn {
	conn := must(f.pools[i].Conn(context.Background()))
	check(send(conn, run, "FLOOR_BEGIN"))
	check(updateLedger(context.Background(), conn, i, account))
	return conn
}

// send executes the SQL in an environment variable.
func send(conn *sql.Conn, run *strings.Replacer, variable string) error {
	_, err := conn.ExecContext(context.Background(), run.Replace(os.Getenv(variable)))
	return err
}

func sign(text string) string {
	mac := hmac.New(sha256.New, []byte(os.Getenv("CONCORDAT_SIGNING_KEYS")))
	mac.Write([]byte(text))
	return hex.EncodeToString(mac.Sum(nil))
}

func openLedger(dsn string) *sql.DB {
	pool := must(sql.Open("pgx", dsn))
	pool.SetMaxIdleConns(usualCallers)
	return pool
}

func updateLedger(ctx context.Context, q queryer, i int, account uint64) error {
	_, err := q.ExecContext(ctx, work[i]+"$1", account)
	return err
}

// depositHandler passes the account in the query to deposit, which may call check.
func depositHandler(deposit func(w http.ResponseWriter, r *http.Request, account uint64)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := try(func() { deposit(w, r, must(strconv.ParseUint(r.URL.RawQuery, 10, 64))) }); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})
}

// serveApplication is the other end of application. It returns when ctx ends.
func serveApplication(ctx context.Context, transfer func(account uint64) error, service http.Handler) {
	if port := os.Getenv("BENCH_SERVICE_PORT"); port != "" {
		go http.Serve(must(net.Listen("tcp", "127.0.0.1:"+port)), service)
	}

	for range must(strconv.Atoi(os.Getenv("BENCH_CLIENTS"))) {
		conn := must(net.Dial("tcp", applicationHost+":"+os.Getenv("BENCH_PORT")))
		go func() {
			for requests := bufio.NewScanner(conn); requests.Scan(); {
				first, _, _ := strings.Cut(requests.Text(), " ")
				answer := "committed"
				if err := transfer(must(strconv.ParseUint(first, 10, 64))); err != nil {
					answer = strings.ReplaceAll(err.Error(), "\n", " ")
				}
				fmt.Fprintln(conn, answer)
			}
		}()
	}
	<-ctx.Done()
}
