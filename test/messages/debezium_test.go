//go:build soak

package messages

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const captureDir = "test/messages/testdata/debezium"

// Each transaction writes a number as its event.
const (
	duringSnapshot = 0  // commits, but is prepared when Debezium takes its snapshot
	lastEvent      = 40 // from 1 to this, the even ones commit, and the odd ones roll back after their prepare
)

func TestDebezium(t *testing.T) {
	sys := startSystem(t)
	classPath := filepath.Join(t.TempDir(), "classpath")
	run(t, "mvn", "-B", "-q", "-f", captureDir+"/pom.xml", "dependency:build-classpath", "-Dmdep.outputFile="+classPath)
	t.Setenv("CLASSPATH", readFile(t, classPath))
	t.Setenv("CONCORDAT_CREDENTIALS", "")

	var commits, afterSnapshot []int
	for event := 0; event <= lastEvent; event++ {
		if event%2 == 0 {
			commits = append(commits, event)
		}
		if event != duringSnapshot {
			afterSnapshot = append(afterSnapshot, event)
		}
	}

	// The guide has settings for a publication of the outbox, and for one of all tables.
	for i, settings := range guideBlocks(t, "PostgreSQL") {
		t.Run("postgres", func(t *testing.T) {
			db := sys.postgres
			db.execute(t, "DROP TABLE IF EXISTS orders, inbox, outbox;\n"+readFile(t, root, example, "orders.sql"))
			w := newWriter(t, sys, open(t, "pgx", db.dsn), "outbox")

			var d debezium
			w.write(duringSnapshot, func() {
				d = startDebezium(t, db, settings, fmt.Sprint("slot.name=slot", i), fmt.Sprint("publication.name=publication", i),
					"connector.class=io.debezium.connector.postgresql.PostgresConnector",
					"database.user=admin", "database.dbname="+db.name)
				d.await("the snapshot waits for the branch", func() bool {
					return db.hasRows(t, "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'walsender' AND wait_event = 'transactionid'")
				})
			})
			d.awaitStreaming()

			for _, event := range afterSnapshot {
				w.write(event, func() {})
			}
			d.expect(map[string][]int{"outbox": commits})
		})
	}

	// The table "direct" is the control: the same transactions write to it, and Debezium captures it against our advice.
	t.Run("mysql", func(t *testing.T) {
		db := sys.mysql
		blocks := guideBlocks(t, "MySQL and MariaDB")
		tables, include, job := blocks[0], blocks[1], blocks[2]
		db.execute(t, tables+"CREATE TABLE direct LIKE outbox_pending")
		w := newWriter(t, sys, open(t, "mysql", db.dsn), "outbox_pending", "direct")

		var d debezium
		w.write(duringSnapshot, func() {
			d = startDebezium(t, db, strings.ReplaceAll(include+",shop.direct", "shop", db.name),
				"connector.class=io.debezium.connector.mysql.MySqlConnector",
				"database.user=root", "database.server.id=99", "include.schema.changes=false",
				"schema.history.internal=io.debezium.storage.file.history.FileSchemaHistory",
				"schema.history.internal.file.filename="+filepath.Join(t.TempDir(), "history"))
			d.awaitStreaming()
		})

		for _, event := range afterSnapshot {
			w.write(event, func() { runJob(t, db, job) })
		}
		runJob(t, db, job)
		d.expect(map[string][]int{"outbox": commits, "direct": afterSnapshot})
	})
}

// guideBlocks returns the code blocks in a section of the guide.
func guideBlocks(t *testing.T, heading string) (blocks []string) {
	_, section, _ := strings.Cut(readFile(t, root, "docs/guides/job-queues.md"), "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")
	for _, match := range regexp.MustCompile("(?s)```\\w+\n(.*?)\n```").FindAllStringSubmatch(section, -1) {
		blocks = append(blocks, match[1])
	}
	if blocks == nil {
		t.Fatalf("the guide has no code under %q", heading)
	}
	return blocks
}

// runJob runs the guide's statements that move rows to the outbox.
func runJob(t *testing.T, db database, job string) {
	conn, err := db.Conn(t.Context())
	must(t, err)
	defer conn.Close()

	var ids []int
	for line := range strings.Lines(job) {
		statement, comment, _ := strings.Cut(line, ";")
		if strings.Contains(comment, "for each id") {
			for _, id := range ids {
				_, err := conn.ExecContext(t.Context(), statement, id)
				must(t, err)
			}
			continue
		}

		rows, err := conn.QueryContext(t.Context(), statement)
		must(t, err)
		for rows.Next() {
			var id int
			must(t, rows.Scan(&id))
			ids = append(ids, id)
		}
		must(t, rows.Err())
	}
}

// A writer inserts events into tables, in distributed transactions.
type writer struct {
	*system
	t      *testing.T
	proxy  *proxy
	client *concordat.Client
	db     *sql.DB
	tables []string
}

func newWriter(t *testing.T, sys *system, db *sql.DB, tables ...string) *writer {
	proxy := startProxy(t, sys.cluster)
	client, err := concordat.NewClient(concordat.Config{Nodes: proxy.urls})
	must(t, err)
	t.Cleanup(client.Close)
	return &writer{system: sys, t: t, proxy: proxy, client: client, db: concordat.WrapDB(db), tables: tables}
}

// write prepares an event and calls whilePrepared. It then commits an even event, and rolls back an odd one.
func (w *writer) write(event int, whilePrepared func()) {
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Minute)
	defer cancel()

	insert := func(ctx context.Context) error {
		for _, table := range w.tables {
			statement := fmt.Sprintf("INSERT INTO %s (message_id, body) VALUES ('%032d', '%d')", table, event, event)
			if _, err := w.db.ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	}
	proceed, result := make(chan struct{}), make(chan error, 1)
	w.proxy.inject(w.t, delayCommit(proceed), func() {
		go func() {
			_, err := w.client.Transaction(ctx, insert, concordat.WithTimeout(time.Minute))
			result <- err
		}()
	})

	whilePrepared()
	if !w.hasPreparedBranch(w.t) {
		w.t.Fatalf("event %d is not prepared", event)
	}

	commit := event%2 == 0
	if commit {
		close(proceed)
	} else {
		cancel()
	}
	if err := <-result; (err == nil) != commit {
		w.t.Fatalf("the transaction of event %d returned %v", event, err)
	}
	w.awaitSettled(w.t)
}

// debezium is the embedded engine, in a process that prints its events to its log.
type debezium struct {
	*localcluster.Process
	t *testing.T
}

func startDebezium(t *testing.T, db database, settings ...string) debezium {
	dir := t.TempDir()
	settings = append(settings, "name=capture", "topic.prefix=shop", "converter.schemas.enable=false",
		"database.hostname=127.0.0.1", fmt.Sprint("database.port=", db.port), "database.password="+db.password,
		"offset.storage.file.filename="+filepath.Join(dir, "offsets"))
	file := filepath.Join(dir, "properties")
	must(t, os.WriteFile(file, []byte(strings.Join(settings, "\n")), 0o600))

	args := []string{"-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", captureDir + "/Capture.java", file}
	return debezium{start(t, "debezium", "java", args), t}
}

func (d debezium) await(what string, ok func() bool) {
	eventually.True(d.t, what, func() bool {
		must(d.t, d.Crashed())
		return ok()
	})
}

func (d debezium) awaitStreaming() {
	d.await("the snapshot is complete", func() bool { return strings.Contains(readFile(d.t, d.Log), "Starting streaming") })
}

// published returns the events so far, by table.
func (d debezium) published() map[string][]int {
	events := map[string][]int{}
	for line := range strings.Lines(readFile(d.t, d.Log)) {
		var change struct {
			Source struct{ Table string }
			After  struct{ Body string }
		}
		if json.Unmarshal([]byte(line), &change) != nil {
			continue // a log message
		}

		event, err := strconv.Atoi(change.After.Body)
		if err != nil {
			d.t.Fatalf("Debezium has published something other than an event: %s", line)
		}
		events[change.Source.Table] = append(events[change.Source.Table], event)
	}
	return events
}

// expect waits for the last event, and then compares all that Debezium has published.
func (d debezium) expect(want map[string][]int) {
	d.await("the last event is published", func() bool { return slices.Contains(d.published()["outbox"], lastEvent) })
	if got := d.published(); !maps.EqualFunc(got, want, slices.Equal) {
		d.t.Errorf("Debezium has published %v, want %v", got, want)
	}
}
