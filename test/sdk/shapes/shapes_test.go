//go:build soak

package shapes

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

// A shape is a kind of request, whose work grows with a number n.
type shape struct {
	name string
	// usual is the smaller of the two values of n. From judgedFrom upward, a request has 100 statements, 1,000 rows or 1 MB.
	usual, judgedFrom int
	// seeded shapes find n accounts with the balance 1.
	seeded bool
	// partitioned shapes run in a PostgreSQL database with a policy, and with triggers on 1,000 partitions.
	partitioned bool
	// streams and sharesTrips select further targets.
	streams, sharesTrips bool
	// only limits the shape to some applications.
	only  func(application, harness.Engine) bool
	write func(*request)
}

// A request is one script of a shape, with what it must achieve. Each has ids of its own, so no cache has seen the text
// of a statement that contains one.
type request struct {
	db       string
	postgres bool
	service  *harness.App
	first    int64
	n        int64

	steps []harness.Step
	holds bool
	// results are what the script must yield. total is what the query audit must return afterwards.
	results []string
	total   int64
	audit   string
	// longest is the length of the longest statement, and streamed that of a result that must be streamed.
	longest, streamed int
}

const (
	itemBytes = 200
	fetchSize = 1000
)

var shapes = []shape{
	{name: "autocommit-writes", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.steps = r.each(r.add)
	}},
	{name: "autocommit-reads", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.steps = r.each(r.read)
	}},
	{name: "reads-after-write", usual: 10, judgedFrom: 100, seeded: true, sharesTrips: true, write: readsAfterWrite},
	{name: "reads-beside-partitions", usual: 10, judgedFrom: 100, seeded: true, partitioned: true, write: readsAfterWrite},
	{name: "one-transaction", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.steps = []harness.Step{r.begin(r.each(r.add)...)}
	}},
	{name: "small-transactions", usual: 5, judgedFrom: 50, seeded: true, write: func(r *request) {
		r.steps = r.each(func(id int64) harness.Step { return r.begin(r.read(id), r.add(id)) })
	}},
	{name: "savepoints", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.steps = []harness.Step{r.begin(r.each(func(id int64) harness.Step { return r.begin(r.add(id)) })...)}
	}},
	{name: "concurrent-transactions", usual: 30, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.steps = []harness.Step{harness.Parallel(r.each(func(id int64) harness.Step { return r.begin(r.add(id)) })...)}
	}},
	{name: "held-calls", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		r.holds = true
		r.steps = r.each(func(id int64) harness.Step { return r.service.Call(r.add(id)) })
	}},
	{name: "bulk-insert", usual: 1000, judgedFrom: 1000, write: func(r *request) {
		r.total += r.n
		r.steps = []harness.Step{r.begin(harness.Step{"op": "insert_many", "db": r.db, "row": r.first, "n": r.n})}
	}},
	{name: "literal-rows", usual: 1000, judgedFrom: 1000, write: func(r *request) {
		r.total += r.n
		r.steps = []harness.Step{r.exec(r.n, "INSERT INTO accounts VALUES %s", r.list("(%d, 1)", ", "))}
	}},
	{name: "rows-with-calls", usual: 1000, judgedFrom: 1000, write: func(r *request) {
		r.total += r.n
		r.steps = []harness.Step{r.exec(r.n, "INSERT INTO accounts VALUES %s", r.list("(%d, length('x'))", ", "))}
	}},
	{name: "in-list", usual: 1000, judgedFrom: 1000, seeded: true, write: func(r *request) {
		r.steps = []harness.Step{r.query(r.n, "SELECT count(*) FROM accounts WHERE id IN (%s)", r.list("%d", ", "))}
	}},
	{name: "large-literal", usual: 100_000, judgedFrom: 1_000_000, write: func(r *request) {
		r.total = r.n / 2
		r.audit = fmt.Sprint("SELECT length(body) FROM documents WHERE id = ", r.first)
		digits := strings.Repeat("c0de", int(r.n/4))
		r.steps = []harness.Step{r.exec(1, "INSERT INTO documents VALUES (%d, %s)", r.first, r.dialect(`'\x`+digits+"'", "0x"+digits))}
	}},
	{name: "large-result", usual: 1000, judgedFrom: 1000, write: func(r *request) {
		r.steps = []harness.Step{r.scan()}
	}},
	{name: "streamed-result", usual: 5000, judgedFrom: 1000, streams: true, only: canStream, write: func(r *request) {
		r.streamed = int(r.n) * itemBytes
		r.steps = []harness.Step{r.begin(r.scan().With("n", fetchSize))}
	}},

	// GitLab begins each statement with a comment that names the request.
	{name: "gitlab-comments", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		comment := fmt.Sprintf("/*application:web,correlation_id:%026d,endpoint_id:AccountsController#show,db_config_name:main*/ ", r.first)
		r.steps = r.each(func(id int64) harness.Step {
			return r.query(1, "%sSELECT accounts.balance FROM accounts WHERE accounts.id = %d ORDER BY accounts.id ASC LIMIT 1", comment, id)
		})
	}},
	// Discourse loads a record and its associations in one join, with an alias for each of a hundred columns.
	{name: "discourse-joins", usual: 10, judgedFrom: 100, seeded: true, write: func(r *request) {
		columns := make([]string, 100)
		for i := range columns {
			columns[i] = fmt.Sprintf(r.dialect(`"t%d"."balance" AS t%[1]d_r%d`, "`t%d`.`balance` AS t%[1]d_r%d"), i%3, i/3)
		}
		r.steps = r.each(func(id int64) harness.Step {
			return r.query(1, "SELECT t2_r0 FROM (SELECT %s FROM accounts t0 LEFT OUTER JOIN accounts t1 ON t1.id = t0.id "+
				"LEFT OUTER JOIN accounts t2 ON t2.id = t1.id WHERE t0.id = %d AND (COALESCE(t1.balance, 1) > 0)) page", strings.Join(columns, ", "), id)
		})
	}},
	// For each line of a cart, WooCommerce sums the reservations, upserts its own and changes the stock, all in autocommit mode.
	{name: "woocommerce-stock", usual: 4, judgedFrom: 34, seeded: true, write: func(r *request) {
		upsert := r.dialect("ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + 1", "ON DUPLICATE KEY UPDATE balance = balance + 1")
		for id := r.first; id < r.first+r.n; id++ {
			r.total += 2
			r.steps = append(r.steps,
				r.query(1, "SELECT COALESCE(SUM(balance), 0) FROM accounts WHERE id = %d AND NOW() > '2020-01-01'", id),
				r.exec(1, "INSERT INTO accounts (id, balance) VALUES (%d, 1) %s", id+r.n, upsert),
				r.exec(1, "UPDATE accounts SET balance = balance + 1 WHERE id = %d", id))
		}
	}},
	// Saleor locks rows of stock, and changes them with Django's bulk_update, which has a CASE arm for each.
	{name: "saleor-bulk-update", usual: 100, judgedFrom: 1000, seeded: true, write: func(r *request) {
		r.total += r.n
		ids := r.list("%d", ", ")
		r.steps = []harness.Step{r.begin(
			r.query(r.n, "SELECT count(*) FROM (SELECT id FROM accounts WHERE id IN (%s) ORDER BY id FOR UPDATE) locked", ids),
			r.exec(r.n, "UPDATE accounts SET balance = CASE %s ELSE NULL END WHERE accounts.id IN (%s)", r.list("WHEN (accounts.id = %d) THEN 2", " "), ids))}
	}},
	// Solid Queue claims a job in a local transaction: it locks a ready row, inserts a claim, and deletes that row.
	{name: "solid-queue-claims", usual: 4, judgedFrom: 34, seeded: true, write: func(r *request) {
		r.total += r.n
		r.steps = r.each(func(id int64) harness.Step {
			return r.begin(
				r.query(id, "SELECT id FROM accounts WHERE id >= %d ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED", id),
				r.exec(1, "INSERT INTO accounts (id, balance) VALUES (%d, 2)", id+r.n),
				r.exec(1, "DELETE FROM accounts WHERE id = %d", id))
		})
	}},
}

func readsAfterWrite(r *request) {
	r.total++
	r.steps = slices.Concat([]harness.Step{harness.Insert(r.db, r.first+r.n, 1)}, r.each(r.read))
}

// canStream leaves out pg, whose cursors the library refuses.
func canStream(a application, engine harness.Engine) bool {
	return a.language != "typescript" || engine != harness.Postgres
}

// each returns a step for each of the request's n ids.
func (r *request) each(step func(id int64) harness.Step) (steps []harness.Step) {
	for i := range r.n {
		steps = append(steps, step(r.first+i))
	}
	return steps
}

// list formats each of the request's n ids.
func (r *request) list(format, separator string) string {
	items := make([]string, r.n)
	for i := range items {
		items[i] = fmt.Sprintf(format, r.first+int64(i))
	}
	return strings.Join(items, separator)
}

func (r *request) dialect(postgres, mySQL string) string {
	if r.postgres {
		return postgres
	}
	return mySQL
}

func (r *request) begin(steps ...harness.Step) harness.Step { return harness.Begin(r.db, steps...) }

func (r *request) add(id int64) harness.Step {
	r.total++
	return harness.Add(r.db, id, 1)
}

func (r *request) read(id int64) harness.Step {
	r.results = append(r.results, "1")
	return harness.Read(r.db, id)
}

func (r *request) exec(affected int64, format string, args ...any) harness.Step {
	return r.statement("exec", affected, fmt.Sprintf(format, args...))
}

func (r *request) query(result int64, format string, args ...any) harness.Step {
	return r.statement("query", result, fmt.Sprintf(format, args...))
}

func (r *request) scan() harness.Step {
	return r.statement("scan", r.n*itemBytes, fmt.Sprint("SELECT body FROM items WHERE id < ", r.n))
}

func (r *request) statement(op string, result int64, sql string) harness.Step {
	r.results = append(r.results, strconv.FormatInt(result, 10))
	r.longest = max(r.longest, len(sql))
	return harness.Step{"op": op, "db": r.db, "sql": sql}
}
