package console

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The leader is killed while it serves one page and 'concordat ui' serves another.
func TestFailover(t *testing.T) {
	t.Parallel()
	f := start(t, localcluster.Config{})
	ui := f.openUI()
	leader := f.MustLead()
	direct := open(t, f.URL(leader))
	f.signIn(direct, "viewer/bob")
	direct.shows("Served by "+leader.ID, "3 of 3 nodes respond")
	ui.shows("The cluster is healthy")
	eval[bool](ui, `window.notReloaded = true`)

	f.Kill(leader.Process)
	next := f.MustLead()
	ui.shows("No response from "+leader.ID, " elected after a pause of", " took over at")
	ui.visit("transaction?id=later", "The id is unknown")
	ui.press("[name=abort]")
	ui.enter("after the failover")
	ui.shows("later is ABORTED.")
	ui.visit("audit", "after the failover")
	ui.until(`window.notReloaded && !document.querySelector('.demo')`)
	ui.press("[name=sign-out]")
	ui.shows("Print a new link")

	// The links to other nodes carry no secret. A session there leaves the first one intact, and ends with its token.
	direct.shows(leader.ID + " is not responding. Showing data as of")
	if eval[bool](direct, `document.body.innerHTML.includes(localStorage.sessionKey)`) {
		t.Fatal("the page contains the session key")
	}
	direct.press(fmt.Sprintf(`.notice [href*="%s"]`, next.HTTP))
	token := f.signIn(direct, "viewer/bob")
	last := f.Nodes[slices.IndexFunc(f.Nodes, func(n *localcluster.Node) bool { return n != leader && n != next })]
	direct.do(chromedp.Navigate(f.URL(last)))
	f.signIn(direct, "viewer/eve")
	direct.do(chromedp.Navigate(f.URL(next)))
	direct.shows("Served by "+next.ID, "viewer/bob")
	var jar struct {
		Cookies []network.Cookie `json:"cookies"`
	}
	direct.call("Network.getCookies", object{}, &jar)
	if c := jar.Cookies[0]; !strings.HasPrefix(c.Name, "__Host-") || !c.HTTPOnly || !c.Secure || c.SameSite != "Strict" {
		t.Errorf("the cookie is %+v", c)
	}
	if status := eval[int](direct, `fetch('/v1/cluster', {headers: {'Concordat-Session-Key': localStorage.sessionKey}}).then((r) => r.status)`); status != 401 {
		t.Errorf("outside the console, the session gets status %d", status)
	}
	_, err := f.Client.RevokeToken(t.Context(), &pb.RevokeTokenRequest{Id: token})
	must(t, err)
	direct.shows("Sign in to Concordat")

	f.signIn(direct, "operator/ann")
	f.Kill(last.Process)
	direct.shows("No leader available", next.ID+" has not heard from a leader since")

	// An action does not wait for a quorum until its own timeout.
	direct.visit("backups")
	direct.act("[name=backup]", "without a quorum")
	direct.until(`document.querySelector('dialog .notice').textContent.includes('no leader, so nothing was done') ||
		void document.querySelector('dialog .primary').click()`) // after a stall, the error is another
}

// awaitChecks waits until the demo's checks have passed with more bookings than before.
func (p *page) awaitChecks() {
	p.Helper()
	const checked = `(parseInt(document.querySelector('.checks .note').textContent.replaceAll(',', '')) || 0)`
	p.until(checked + ` > 0`)
	p.until(checked+` > %d && document.querySelectorAll('.checks .good').length === 2`, eval[int](p, checked))
}

// openDemo starts the demo without --keep and opens its link. If the machine is too busy to do that before the
// demo's audit, it starts another demo.
func openDemo(t *testing.T) (p *page, demo *localcluster.Process) {
	p = open(t, "about:blank")
	eventually.Within(t, 3*cluster.Patience, "the link is opened in time", func() (inTime bool) {
		process := localcluster.NewProcess("demo", cluster.Program("concordat"), t.TempDir(), []string{"demo"}, nil)
		must(t, process.Start())
		t.Cleanup(func() { must(t, process.Stop(cluster.Patience)) })
		demo = process
		link := printed(t, demo, `Console: (\S+)\n`)
		eval[string](p, `location.href = %q`, link)
		eventually.True(t, "the page opens or the audit ends", func() bool {
			opened := p.holds(fmt.Sprintf(`%q.startsWith(location.origin) && document.querySelector('.demo li')`, link))
			output, _ := os.ReadFile(demo.Log)
			inTime = !strings.Contains(string(output), "Audit of")
			return opened || !inTime
		})
		return inTime
	})
	return p, demo
}

// checkLayout waits for a few seconds in which the numbers change and nothing moves. It may need several tries,
// because a busy machine causes notices about nodes that do not respond.
func (p *page) checkLayout(view string) {
	p.Helper()
	p.visit(view)
	eventually.True(p.T, view+" has no layout shift", func() bool {
		eval[bool](p, `{
			const shifts = window.shifts = [];
			new PerformanceObserver((list) => shifts.push(...list.getEntries())).observe({type: 'layout-shift'});
		} true`)
		for range 3 {
			p.awaitChecks()
		}
		sum := eval[float64](p, `shifts.reduce((sum, {value}) => sum + value, 0)`)
		p.Logf("%s: layout shift %v %s", view, sum, eval[[]string](p, `shifts.flatMap((s) => s.sources.map(({node}) => node?.textContent.slice(0, 30)))`))
		return sum == 0
	})
}

// plotted is a condition: the chart with the given label in its legend shows a positive value for it, and a line.
const plotted = `[...document.querySelectorAll('.legend dt')].some((dt) => dt.textContent === %q && parseFloat(dt.nextSibling.textContent) > 0 &&
	dt.closest('.chart').querySelector('.line').getBBox().width > 0)`

func TestDemo(t *testing.T) {
	t.Parallel()
	p, demo := openDemo(t)
	p.awaitChecks()
	for _, label := range []string{"Committed", "p50", "p99"} {
		p.until(plotted, label)
	}
	if p50 := eval[float64](p, `import('./cluster.js').then((m) => m.quantile([{seconds: 1, count: 2}, {seconds: 2, count: 10}], 0.5))`); p50 != 1.375 {
		t.Errorf("the median is %v", p50)
	}

	p.checkLayout("transactions")
	p.checkLayout("overview")
	p.inspect("demo")

	// On a phone, the view begins in the upper third of the first screen, and the panel opens on request.
	p.emulate(390, "light")
	p.until(`document.querySelector('main').getBoundingClientRect().top + scrollY < innerHeight / 3`)
	p.press(".demo-toggle summary")
	p.focus(`[aria-label^="Kill the leader"]`)
	p.saveForReview("demo-open", 390)
	p.emulate(1280, "light")
	p.until(`!document.querySelector('.demo-toggle')`)

	for _, fault := range [][2]string{
		{"Kill the leader", "n"}, {"Pause", "n2"}, {"Cut off", "n3"}, {"Kill", "payments"}, {"Pause", "seats"}, {"Cut off", "profiles"},
	} {
		p.press(fmt.Sprintf(`[aria-label^="%s %s"]`, fault[0], fault[1]))
		p.shows("No response from " + fault[1])
		p.press(`[aria-label^=Restore]`)
		p.shows("The cluster is healthy")
	}
	p.awaitChecks()

	// The checks find money that no booking explains, and a booking at only one participant.
	out, err := exec.Command(cluster.Program("concordat"), "tx", "submit",
		"--nodes", printed(t, demo, `CONCORDAT_NODES=(\S+)`), "--credentials", printed(t, demo, `CONCORDAT_CREDENTIALS=(\S+)`), "--branch",
		`payments={"ops":[{"op":"add","key":"account/c001","delta":1},{"op":"put","key":"booking/half","value":"c001 LH002 102"}]}`).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	p.shows("Violated: payments: account/c001 is", `Violated: seats has "" for half`)
}

// A node that stands still, as on a stalled machine, makes the page's requests time out.
func TestStalledNode(t *testing.T) {
	t.Parallel()
	f := start(t, localcluster.Config{Nodes: 1})
	p := f.openUI()
	must(t, f.Nodes[0].Pause())
	p.until(`/Showing data as of.*Cluster state unknown/.test(window.text = document.querySelector('main').textContent)`)
	must(t, f.Nodes[0].Resume())
	if text := eval[string](p, `window.text`); strings.Contains(text, "context deadline") {
		t.Errorf("the page shows: %.300s", text)
	}

	// A leader that succeeds itself cannot measure the pause.
	eval[bool](p, `Response.prototype.json = async function () {
		const changes = {term: '99', leading_seconds: 0, pause_seconds: undefined};
		return JSON.parse(await this.text(), (name, value) => name in changes ? changes[name] : value);
	}; true`)
	p.shows(" took over at")
	if text := eval[string](p, `document.querySelector('.health').textContent`); !strings.Contains(text, "after a pause") {
		t.Errorf("the headline is %q", text)
	}
}
