// Report adds up the accounts of a PostgreSQL and a MariaDB or MySQL database, as of one moment, while transfers between
// them run. It needs no library of Concordat. docs/guides/reports.md explains it.
//
//	BOOKS_DSN=postgres://… BANK_DSN='…@tcp(…)/bank' go run ./docs/examples/report https://NODE:7201 client-report.pem
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
)

// tries limits the attempts. A pause fails if it takes longer than a second, or if the leader changes.
const tries = 5

// database is one of the databases that the report reads.
type database struct {
	participant, driver, dsn string
	// begin opens a snapshot at once. BEGIN alone would leave that to the first query, after the pause.
	begin []string
	conn  *sql.Conn
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: report NODE-URL CREDENTIALS-FILE")
	}
	cluster, err := newCluster(os.Args[1], os.Args[2])
	if err != nil {
		log.Fatal(err)
	}

	err = report(context.Background(), cluster, []*database{
		{participant: "books", driver: "pgx", dsn: os.Getenv("BOOKS_DSN"), begin: []string{"BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SELECT 1"}},
		{participant: "bank", driver: "mysql", dsn: os.Getenv("BANK_DSN"), begin: []string{
			"SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY",
		}},
	})
	if err != nil {
		log.Fatal(err)
	}
}

func report(ctx context.Context, c *cluster, databases []*database) error {
	// Connect first, so that no commit waits for that.
	for _, db := range databases {
		pool, err := sql.Open(db.driver, db.dsn)
		if err != nil {
			return err
		}
		defer pool.Close()
		if db.conn, err = pool.Conn(ctx); err != nil {
			return err
		}
		defer db.conn.Close()
	}

	err := openSnapshots(ctx, c, databases)
	for try := 1; err != nil && try < tries; try++ {
		log.Print("trying again after: ", err)
		time.Sleep(time.Second)
		err = openSnapshots(ctx, c, databases)
	}
	if err != nil {
		return err
	}

	// Commits flow again. The queries may take as long as they like.
	var total int64
	for _, db := range databases {
		var sum int64
		if err := db.conn.QueryRowContext(ctx, "SELECT sum(balance) FROM account").Scan(&sum); err != nil {
			return err
		}
		fmt.Println(db.participant, sum)
		total += sum
	}
	fmt.Println("total", total)
	return nil
}

// openSnapshots begins a transaction in each database. They fit together only if it returns nil.
func openSnapshots(ctx context.Context, c *cluster, databases []*database) error {
	var names []string
	for _, db := range databases {
		names = append(names, db.participant)
		if _, err := db.conn.ExecContext(ctx, "ROLLBACK"); err != nil { // the snapshot of an earlier try
			return err
		}
	}

	var pause struct {
		Token string `json:"token"`
	}
	if err := c.post(ctx, "/v1/cluster:pause", map[string]any{"participants": names}, &pause); err != nil {
		return err
	}

	var failed error
	for _, db := range databases {
		for _, statement := range db.begin {
			_, err := db.conn.ExecContext(ctx, statement)
			failed = errors.Join(failed, err)
		}
	}

	// Resume also after a failure. Only its success shows that the pause has lasted until now.
	return errors.Join(failed, c.post(ctx, "/v1/cluster:resume", pause, new(any)))
}

// cluster is the HTTP interface of any node.
type cluster struct {
	url    string
	client *http.Client
}

// newCluster reads a file of 'concordat cert issue', which has a key, its certificate and that of the CA.
func newCluster(url, credentialsFile string) (*cluster, error) {
	pem, err := os.ReadFile(credentialsFile)
	if err != nil {
		return nil, err
	}
	certificate, err := tls.X509KeyPair(pem, pem)
	if err != nil {
		return nil, err
	}

	config := &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(pem)
	return &cluster{url, &http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: time.Minute}}, nil
}

func (c *cluster) post(ctx context.Context, path string, request, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")

	resp, err := c.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		problem, _ := io.ReadAll(resp.Body)
		return fmt.Errorf("%s: %s: %s", path, resp.Status, problem)
	}
	return json.NewDecoder(resp.Body).Decode(response)
}
