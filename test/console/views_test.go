package console

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func TestViews(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	f := start(t, localcluster.Config{ServerArgs: []string{"--alert-after", "1s"}})
	for i := range 30 {
		f.run(fmt.Sprintf("booking-%02d", i), put("seats", "a"), put("payments", "a"))
	}
	soldOut := cluster.Branch("seats", `{"op":"add","key":"flight/LH1","delta":-1,"min":0}`)
	f.run("sold-out", soldOut)
	f.leaveInDoubt("booking-42")
	_, err := f.Client.Backup(access.WithReason(t.Context(), "before the upgrade"))
	must(t, err)

	p := open(t, f.URL(f.Follower()))
	p.shows("Sign in to Concordat")
	p.inspect("sign-in")
	f.signIn(p, "operator/ann")
	for _, view := range [][]string{
		{"overview", "No response from payments", "Leader", "Disk used", "Settling1", "undelivered",
			"booking-42Committingpayments, seats", "sold-outAbortedseatsCondition at seats"},
		{"transactions", "Waiting for payments", "Condition at seats"},
		{"participants", "Unreachable", "Healthy"},
		{"members", "Current fault tolerance1", f.Nodes[0].Raft},
		{"audit", "Access.CreateToken"},
		{"backups", "before the upgrade"},
		{"transaction?id=booking-42", "Unknown, because payments is not responding", "Committing for", "began with branches at",
			"payments voted PREPARED", "decided: COMMIT in term", "seats has applied", "The acknowledgement of payments"},
	} {
		p.visit(view[0], view[1:]...)
		name, _, _ := strings.Cut(view[0], "?")
		p.inspect(name)
	}
	p.press("[name=give-up]")
	p.shows("may be inconsistent with the decision")
	p.inspect("dialog")
	p.do(chromedp.KeyEvent("\x1b"))

	p.visit("overview")
	p.until(plotted+" && "+plotted, "Settling", "Oldest")
	p.press("summary")
	eval[bool](p, `import('./dom.js').then((m) => (m.redraw(), new Promise(requestAnimationFrame))).then(() => true)`)
	p.until(`document.querySelector('details[open] h3')`)

	// Tab reaches every control in the order of the page, and the focus is visible.
	p.visit("transactions", "booking-42", "All participantspayments")
	p.focus(".skip")
	const controls = `document.querySelectorAll('#page :is(a[href], button, input, select)')`
	for i := 1; i < eval[int](p, controls+`.length`); i++ {
		p.do(chromedp.KeyEvent("\t"))
		p.until(`document.activeElement === %s[%d] && getComputedStyle(document.activeElement).outlineStyle === 'solid'`, controls, i)
	}
	p.focus("main") // the list holds still while a row has the focus

	// Paging and filters are in the URL, so they survive a reload.
	p.until(`document.querySelector('td em').textContent === 'Waiting for payments'`) // not for seats, which has acknowledged
	p.press(`.tabs [href$="=committed"]`)
	p.press(`[href*="state=committed&after="]`)
	p.shows("booking-00")
	p.do(chromedp.Reload())
	p.until(`document.querySelectorAll('tbody tr').length === 5`)
	p.focus("[name=participant]:has([value=seats])")
	p.do(chromedp.KeyEvent("s"))
	p.until(`location.hash === '#/transactions?state=committed&participant=seats'`)
	p.shows("booking-29")
	f.run("latest", put("seats", "a"))
	p.shows("latest")

	p.press(".skip")
	p.call("Input.dispatchKeyEvent", object{"type": "keyDown", "key": "/", "text": "/"}, nil)
	p.enter("sold-out")
	p.shows("ABORTED everywhere")
	p.press(`[aria-label^="Toggle"]`)
	p.until(`getComputedStyle(document.body).colorScheme === 'dark'`)

	// This node is a follower, whose log has no votes yet.
	f.begin("undecided", put("seats", "b"), put("payments", "b"))
	p.visit("transactions?state=preparing", "undecided")
	p.until(`document.querySelector('td em')?.textContent === 'Waiting for payments'`)

	p.visit("overview")
	eventually.True(t, "the charts show aborts", func() bool {
		f.run(rand.Text(), soldOut)
		return p.holds(fmt.Sprintf(plotted+" && "+plotted, "Aborted", "Condition"))
	})
}

// The console shows who holds a lock and who waits for it, in PostgreSQL and in the embedded store.
func TestLocks(t *testing.T) {
	t.Parallel()
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	var background sync.WaitGroup
	t.Cleanup(func() { must(t, server.Close()) })
	name, err := server.NewDatabase(t.Context())
	must(t, err)
	session, err := pgx.Connect(t.Context(), server.DSN(name, name))
	must(t, err)
	_, err = session.Exec(t.Context(), "CREATE TABLE account AS SELECT 0 AS amount")
	must(t, err)
	f := start(t, localcluster.Config{
		Nodes: 1, Participants: []string{"ledger"}, Databases: map[string]localcluster.Database{"ledger": {Kind: "postgres", DSN: server.DSN(name, name)}},
	})
	t.Cleanup(background.Wait)
	p := f.openNode(f.Nodes[0], "operator/ann")

	const update = "UPDATE account SET amount = 1"
	f.Reachable(len(f.Participants))
	must(t, f.Participants["payments"].Pause())
	f.submit("holder", put("seats", "a"), put("payments", "a"))
	f.submit("transfer", &pb.Branch{Participant: "ledger", Payload: []byte(`{"statements":[{"sql":"` + update + `"}]}`)}, put("payments", "b"))
	f.await("holder", firstIsPrepared)
	f.await("transfer", firstIsPrepared)
	f.Kill(f.Participants["payments"].Process)
	f.submit("waiter", put("seats", "a"))
	p.visit("transaction?id=waiter", "A lock held by holder")
	p.visit("transaction?id=holder", "Transaction waiter", "to payments, no vote yet")

	pid := fmt.Sprint(session.PgConn().PID())
	background.Go(func() { _, _ = session.Exec(t.Context(), update) }) // blocks until the test ends
	p.visit("transaction?id=transfer", pid+" at ledger")
	p.visit("participant?name=ledger", "Blocked sessions: 1", "cannot be vacuumed", "prepared transaction slots", pid)
	p.inspect("participant")
}

// The agent's password has changed in the database, but not in the node's configuration.
func TestIncident(t *testing.T) {
	t.Parallel()
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	name, err := server.NewDatabase(t.Context())
	must(t, err)
	f := start(t, localcluster.Config{
		Participants: []string{"ledger"}, Databases: map[string]localcluster.Database{"ledger": {Kind: "postgres", DSN: server.DSN(name, name)}},
		AgentsInNodes: true, ServerArgs: []string{"--alert-after", "1s"},
	})
	f.reportBookings()

	admin, err := pgx.Connect(t.Context(), server.AdminDSN(name))
	must(t, err)
	defer admin.Close(t.Context())
	_, err = admin.Exec(t.Context(), "ALTER ROLE "+name+" PASSWORD 'rotated'")
	must(t, err)
	must(t, server.Stop())
	must(t, server.Restart(t.Context()))

	// The leader raises one critical alert, and each node a warning.
	const cause = "password authentication failed"
	p := f.openNode(f.Follower(), "operator/ann")
	p.until(`/^Critical alerts.*database_down.*%s/s.test(document.querySelector('main .card')?.innerText)`, cause)
	p.shows("4 alerts firing", "Overview4", "Critical alerts1 alert", "3 alerts")
	p.until(`/^\d+ \w+ \d{4}, [\d:]{8} [A-Z]/.test(document.querySelector('td.date')?.textContent)`)
	p.inspect("incident")

	p.press(".alert a")
	p.shows("Failing agents", "n1, n2, n3", cause, "does not reach the database")
	p.inspect("incident-participant")
}

// The reader of a tutorial kills a caller whose branch is prepared, and watches the console of 'concordat dev'.
func TestOrphans(t *testing.T) {
	t.Parallel()
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	name, err := server.NewDatabase(t.Context())
	must(t, err)
	p := open(t, "about:blank")
	dsn := server.DSN(name, name)
	dev := cluster.Run(t, "dev", cluster.Program("concordat"), []string{"dev", "--postgres", "payments=" + dsn, "--port", "0", "--data-dir", t.TempDir()})
	eval[string](p, `location.href = %q`, printed(t, dev, `Console: (\S+)\n`))
	p.shows("The cluster is healthy")
	caller, err := pgx.Connect(t.Context(), dsn)
	must(t, err)
	defer caller.Close(t.Context())
	abandon := func(timeout time.Duration) {
		eventually.True(t, "a branch is prepared", func() bool { return prepareBranch(t, caller, "booking-7", timeout) })
	}
	abandon(time.Minute)
	p.shows("Orphaned branches", "booking-7", "Holds locks")
	abandon(time.Second) // its timeout ends the whole run
	p.until(`!document.body.textContent.includes('Holds locks')`)
	p.shows("Locks freed", "the caller never requested the commit")
	p.visit("participant?name=payments", "Locks freed", "No prepared branches")
	p.inspect("orphans")
	p.visit("transaction?id=booking-7", "Their locks have been released")
}

// Ids, reasons and results are text, whatever they contain. This test also covers a node with --insecure.
func TestHostileText(t *testing.T) {
	t.Parallel()
	const markup = `<img src=x onerror=alert(1)><script>alert(1)</script>`
	const hostile, shown = markup + "\u202e\u200f", markup + `\u202e\u200f`
	long := strings.Repeat("W", 10_000)
	f := start(t, localcluster.Config{Nodes: 1, Insecure: true})
	f.run("result", cluster.Branch("seats", `{"op":"put","key":"a","value":"`+hostile+long[:100]+`"},{"op":"get","key":"a"}`))
	reason := hostile + long[:400]
	_, err := f.Client.Abort(access.WithReason(t.Context(), reason), &pb.AbortRequest{Id: "reason", Message: reason})
	must(t, err)

	p := open(t, f.URL(f.Nodes[0]))
	check := func(view string, texts ...string) {
		p.visit(view, texts...)
		if eval[bool](p, `Boolean(document.querySelector('main img, main script')) || /\p{Bidi_Control}/u.test(document.body.textContent)`) {
			t.Errorf("%.40s does not display text as text", view)
		}
		for _, width := range []int64{390, 1280} {
			p.emulate(width, "light")
			p.checkWidth(fmt.Sprintf("%.40s", view))
		}
	}
	check("transaction?id=result", "onerror=alert(1)", `\u202e`)
	for _, view := range []string{"transactions", "transaction?id=reason", "audit"} {
		check(view, shown)
	}
	for _, view := range []string{"transaction?id=", "participant?name=", "transactions?participant="} {
		check(view+url.QueryEscape(hostile+long), shown+long)
	}

	// A node limits these fields, so the test replaces them in the responses.
	text, err := json.Marshal(hostile + long)
	must(t, err)
	eval[bool](p, `Response.prototype.json = async function () {
		const fields = this.url.includes('nodes') ? [] : ['id', 'reason', 'result', 'summary', 'text', 'request'];
		return JSON.parse(await this.text(), (name, value) => fields.includes(name) ? %s : value);
	}; true`, text)
	for _, view := range []string{"transactions", "transaction?id=result", "audit"} {
		check(view, shown+long)
	}

	// Even a bug in the page could neither insert markup nor reach another site.
	if errors := p.takeErrors(); len(errors) > 0 {
		t.Fatal(errors)
	}
	eval[bool](p, `setTimeout(() => { document.body.innerHTML = '<b>'; }); setTimeout(() => fetch('http://127.0.0.2:81').catch(() => {})); true`)
	var reported string
	eventually.True(t, "the browser enforces the policy", func() bool {
		reported += fmt.Sprint(p.takeErrors())
		return strings.Contains(reported, "TrustedHTML") && strings.Contains(reported, "connect-src")
	})
	p.do(chromedp.Navigate("about:blank"))
	p.takeErrors()
}
