package console

import (
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// submitAs runs a transaction with a report to its end.
func (f fixture) submitAs(id string, report *pb.Report, branches ...*pb.Branch) {
	_, err := f.Client.Submit(f.t.Context(), &pb.SubmitRequest{Id: &id, Branches: branches, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute), Report: report})
	must(f.t, err)
}

// audited returns the audit records with a reason.
func (f fixture) audited(reason string) []*pb.AuditRecord {
	log, err := f.Client.ListAudit(f.t.Context(), &pb.ListAuditRequest{Limit: 1000})
	must(f.t, err)
	return slices.DeleteFunc(log.GetRecords(), func(r *pb.AuditRecord) bool { return r.GetReason() != reason })
}

// act confirms the action of a button with a reason.
func (p *page) act(button, reason string) {
	p.Helper()
	p.press(button)
	p.until(`document.querySelector('dialog[open]')`)
	p.enter(reason)
}

// An operator's actions meet a participant and a node that are down, and then a new leader.
func TestSetbacks(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	f := start(t, localcluster.Config{})
	f.submitAs("named", &pb.Report{Name: "checkout"}, cluster.Branch("seats", `{"op":"add","key":"none","delta":-1,"min":0}`))
	f.report = &pb.Report{Name: "book"}
	f.leaveInDoubt("stuck")
	p := f.openUI()
	const isClosed = `!document.querySelector('dialog').open`

	// A dialog belongs to its page.
	p.visit("transaction?id=stuck")
	p.press("[name=give-up]")
	p.visit("members")
	p.until(isClosed)

	// An acknowledgement repairs nothing. The focus stays in the page although its button has gone.
	const caveat = "payments may not have applied the decision"
	const locks = "payments was given up. It may still hold locks."
	p.visit("transaction?id=stuck")
	eval[bool](p, `new MutationObserver(([{target}]) => window.firstToast ??= target.textContent).observe(document.querySelector('#toast'), {childList: true}), true`)
	p.act("[name=give-up]", "lost")
	p.until(isClosed + ` && document.querySelector('[name=acknowledge]')`)
	if toast := eval[string](p, `String(window.firstToast)`); !strings.Contains(toast, caveat) || strings.Contains(toast, "COMMITTING") {
		t.Errorf("beside a page that says Committed, the toast says %q", toast)
	}
	if text := eval[string](p, `document.querySelector('main').textContent`); !strings.Contains(text, locks) || strings.Contains(text, "No known lock waiters") {
		t.Errorf("the page does not warn of the locks: %s", text)
	}
	p.act("[name=acknowledge]", "seen")
	p.shows("COMMITTED, but "+caveat+"; an operator has acknowledged this.", "The acknowledgement changed no data", "stuck is COMMITTED, but "+caveat, locks)
	p.until(`!/everywhere|No action/.test(document.querySelector('main').textContent) && document.activeElement.closest('main .card')`)
	p.inspect("given-up")
	p.visit("transactions", caveat)
	p.visit("transactions?reports=true&name=book", caveat)
	for _, args := range [][]string{{"tx", "list", "--state", "committed"}, {"tx", "list", "--name", "book"}, {"tx", "explain", "stuck"}} {
		if output := f.command(args...); !strings.Contains(output, caveat) {
			t.Errorf("%s prints\n%s", args, output)
		}
	}

	// The field knows that the audit log counts bytes.
	p.visit("members")
	p.act("[name=transfer]", strings.Repeat("я", 335))
	p.shows("Shorten the reason by 158 bytes")
	eval[string](p, `document.querySelector('[name=reason]').value = ''`)

	// The node of that dialog stops. The refusal is final, and is recorded once.
	target := f.Nodes[slices.IndexFunc(f.Nodes, func(n *localcluster.Node) bool {
		return p.holds(fmt.Sprintf(`document.querySelector('dialog .effects').textContent.startsWith(%q)`, n.ID))
	})]
	f.Kill(target.Process)
	p.focus("[name=reason]")
	p.enter("to a stopped node")
	p.shows("node " + target.ID + " does not answer, so it cannot lead")
	p.until(`document.activeElement.closest('dialog') && !/rpc error|dial/.test(document.querySelector('dialog').textContent)`)
	p.inspect("refused")
	if records := f.audited("to a stopped node"); len(records) != 1 || !strings.Contains(records[0].GetResult(), "does not answer") {
		t.Errorf("the audit log has %d records: %.300v", len(records), records)
	}

	// Cancel stops a request that is in progress.
	eval[bool](p, `window.realFetch = fetch, window.fetch = (path, options) => options.method !== 'POST' ? realFetch(path, options) :
		new Promise((_, reject) => { window.sent = options.signal; sent.onabort = reject; }), true`)
	p.press("dialog .primary")
	p.until(`window.sent`)
	p.press("dialog [type=button]")
	p.until(isClosed + ` && sent.aborted && (window.fetch = realFetch)`)
	p.shows("the request was stopped")

	// The command line waits for the node instead, also with one record.
	transferred := make(chan error, 1)
	go func() {
		_, err := f.Client.TransferLeadership(access.WithReason(cluster.Within(t, cluster.Patience), "patient"), target.ID)
		transferred <- err
	}()
	eventually.True(t, "the transfer is recorded", func() bool { return len(f.audited("patient")) > 0 })
	f.Restart(target.Process)
	must(t, <-transferred)
	notReady := func(r *pb.AuditRecord) bool { return strings.HasPrefix(r.GetResult(), "NOT_READY") }
	if records := f.audited("patient"); slices.ContainsFunc(records, notReady) {
		t.Errorf("the audit log has %d records: %.300v", len(records), records)
	}

	// The audit log has room for its methods and its errors.
	p.visit("audit", "Cluster.TransferLeadership", "does not answer")
	for _, width := range []int64{1024, 1280} {
		p.emulate(width, "light")
		const isBroken = `[...document.querySelectorAll('td strong')].flatMap((e) => [...e.childNodes]).some((word) => {
			const range = new Range();
			range.selectNode(word);
			return range.getClientRects().length > 1;
		})`
		const errorWidth = `[...document.querySelectorAll('td p')].find((e) => e.textContent.includes('does not answer')).clientWidth`
		if broken, room := eval[bool](p, isBroken), eval[int](p, errorWidth); broken || room < 180 {
			t.Errorf("at %d px, a word of a method is broken: %t; an error has %d px", width, broken, room)
		}
		p.saveForReview("audit-errors", width)
	}

	// The new leader has no reports, but the log has names and callers.
	p.visit("transaction?id=named", "Namecheckout", "Calleroperator/admin", "CauseCondition at seats", "No known lock waiters")
	p.visit("overview", "The figures start again when the leader changes")
	p.focus(".search input")
	p.enter("checkout")
	p.shows("The latest transactions named checkout", "namedAborted")

	// An error does not stay for the minute between two reads of the backups.
	_, err := f.Client.Backup(access.WithReason(t.Context(), "before the upgrade of the payments database"))
	must(t, err)
	eval[bool](p, `window.reads = [], window.fetch = (path, options) =>
		path === 'api/backups' && reads.push(performance.now()) === 1 ? Promise.reject() : realFetch(path, options), true`)
	p.visit("backups", "before the upgrade")
	p.until(`reads[1] - reads[0] < 59_000`)
	p.inspect("backups-reason")
}

// A developer reads names, finds transactions, and moves between the pages.
func TestReading(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	f := start(t, localcluster.Config{Nodes: 1, ServerArgs: []string{"--alert-after", "1s"}})
	names := []string{
		"ship 🧑\u200d💻 order", "payer\u00a0!", "注文\u3000確定", "می\u200cخواهم",
		"com.example.shop.CheckoutService.placeOrder", "com.example.shop.CheckoutService.cancelOrder",
	}
	for i := range 20 {
		f.run(fmt.Sprint("filler-", i), put("seats", "a"))
	}
	for i, name := range append(names, "evil\u202e\x1b") {
		f.submitAs(fmt.Sprint("named-", i), &pb.Report{Name: name}, put("seats", "a"))
	}
	ms := func(n time.Duration) *durationpb.Duration { return durationpb.New(n * time.Millisecond) }
	f.submitAs("slow", &pb.Report{
		Name: "buy", Duration: ms(104_250), Timing: &pb.Report_Timing{Waited: ms(250), LastRun: ms(104_000), InCalls: ms(83_000)},
		Calls: []*pb.Report_Call{{Service: "tickets", Status: 201, Duration: ms(82_000)}, {Service: "budget", Status: 201, Duration: ms(1000)}},
	}, put("seats", "a"))
	f.reportRollback("rare", &pb.Report{Name: "browse", Failure: pb.Report_DEADLOCK, Successes: []*pb.Report_Count{{Name: "browse", Count: 249}}})

	// A pasted URL survives the sign-in.
	p := open(t, "about:blank")
	ui := cluster.Run(t, "ui", cluster.Program("concordat"), []string{"ui", "--nodes", f.Nodes[0].RPC, "--credentials", string(f.Credentials)})
	link := printed(t, ui, `Console: (\S+)\n`)
	console, _, _ := strings.Cut(link, "#")
	p.do(chromedp.Navigate(console + "#/transaction?id=slow"))
	p.shows("Sign in to Concordat")
	p.do(chromedp.Navigate("about:blank"), chromedp.Navigate(link))
	p.shows("Where the time went", "Waiting to begin250 ms", "In calls to services83 s", "In the caller's own code21 s", "In the commit", "tickets20182 s")
	p.inspect("slow")

	// Names stay as they were typed, except for what could hide or reorder text.
	shown := append(slices.Clone(names), "evil\ufffd\ufffd")
	p.visit("overview?names=all", append(shown, "99.6%0.4%")...)
	for _, output := range []string{f.command("tx", "stats"), f.command("tx", "list", "--slower-than", "0s")} {
		for _, name := range shown {
			if !strings.Contains(output, name) {
				t.Errorf("%q is not in\n%s", name, output)
			}
		}
	}
	p.visit("transactions", shown...)
	p.inspect("names-in-scripts")

	// Back returns to the same place.
	const row = `tbody [title=named-0]`
	p.do(chromedp.KeyEvent("\t"))
	p.focus(row)
	p.until(`(scrollTo(0, 300), scrollY === 300)`)
	eval[bool](p, `requestAnimationFrame(() => document.activeElement.click()), dispatchEvent(new Event('redraw'))`) // draws before hashchange
	p.until(`document.querySelector('h1').textContent.startsWith('named-0')`)
	p.until(`scrollY === 0`)
	eval[bool](p, `history.back(), true`)
	p.until(`location.hash === '#/transactions' && document.querySelector('tbody') && scrollY === 300`)
	p.until(`document.activeElement.matches(%q)`, row)

	// So does a reload.
	eval[bool](p, `location.reload(), window.isOld = true`)
	p.until(`!window.isOld && document.querySelector('tbody') && scrollY === 300`)

	p.visit("transactions?min_duration=100s", "buyCommitted")
	p.until(`document.querySelectorAll('tbody tr').length === 1`)
	if listed := f.command("tx", "list", "--slower-than", "100s"); strings.Count(listed, "\n") != 2 || !strings.Contains(listed, "\nslow ") {
		t.Errorf("the slow transactions are\n%s", listed)
	}

	// The menu has a duration from the URL only in that view.
	const durations = `document.querySelector('[name=min_duration]').textContent`
	p.until(durations + `.includes('100s')`)
	p.visit("transactions", shown...)
	if p.holds(durations + `.includes('100s')`) {
		t.Error("the duration of an earlier view is still in the menu")
	}

	for text, want := range map[string]string{
		"buy": "named buy", names[2]: "named " + names[2], "PLACEORDER": "named " + names[4], "checkoutservice": names[5] + names[4],
		"named-1": "COMMITTED everywhere", "no-such-id": "The id is unknown", "no such name": "No recent transaction has such a name",
	} {
		eval[string](p, `location.hash = %q`, "#/search?text="+url.QueryEscape(text))
		p.shows(want)
		p.visit("members")
	}

	// A table stands still while it has the focus, and says so. The rest of the page goes on.
	const byName = `document.querySelector('[aria-label="Transactions by name"]').textContent`
	const failing = "ناموفق\u200cها with a name that is far too long for a phone"
	p.visit("overview?names=all")
	p.do(chromedp.KeyEvent("\t"))
	p.focus(`[aria-label="Transactions by name"] tbody a`)
	p.until(byName + `.includes('Paused at')`)
	n, headline := 0, ""
	eventually.True(t, "the headline, the alert and the other table have the failing name", func() bool {
		n++
		f.reportRollback(fmt.Sprint("failing-", n), &pb.Report{Name: failing, Failure: pb.Report_SERIALIZATION_FAILURE})
		headline = eval[string](p, `document.querySelector('h1').textContent`)
		return strings.Contains(headline, failing) && strings.HasSuffix(headline, " firing") && // the caller has an outage too
			p.holds(fmt.Sprintf(`['.alerts', '[aria-label="Latest transactions"]'].every((part) => document.querySelector(part).textContent.includes(%q))`, failing))
	})
	if !strings.Contains(headline, " other alert") {
		t.Errorf("the headline %q seems to count all alerts, but leaves out that of the name", headline)
	}
	p.until(`%[1]s.includes('Paused at') && !%[1]s.includes(%[2]q)`, byName, failing)
	p.inspect("paused")
	p.focus("main")
	p.until(`!%[1]s.includes('Paused') && %[1]s.includes(%[2]q)`, byName, failing)
}
