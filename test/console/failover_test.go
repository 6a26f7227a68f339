package console

import (
	"fmt"
	"os/exec"
	"slices"
	"testing"

	"github.com/chromedp/cdproto/network"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/cluster"
)

// The leader is killed while it serves one page and 'concordat ui' serves another.
func TestFailover(t *testing.T) {
	t.Parallel()
	f := start(t, local.Config{})
	ui := f.openUI()
	leader := f.MustLead()
	direct := open(t, f.URL(leader))
	token := f.signIn(direct, "viewer/bob")
	direct.shows("Served by "+leader.ID, "3 of 3 nodes respond")
	ui.shows("The cluster is healthy")
	eval[bool](ui, `window.notReloaded = true`)

	f.Kill(leader.Process)
	next := f.MustLead()
	ui.shows("No response from "+leader.ID, next.ID+" elected")
	ui.visit("transaction?id=later", "the id is unknown")
	ui.press("[name=abort]")
	ui.enter("after the failover")
	ui.shows("later is ABORTED.")
	ui.visit("audit", "after the failover")
	ui.until(`window.notReloaded && !document.querySelector('.demo')`)
	ui.press("[name=sign-out]")
	ui.shows("Print a new link")

	// The session continues at another node, until its token is revoked.
	direct.shows(leader.ID + " does not respond. This page shows what it knew at")
	direct.press(fmt.Sprintf(`.notice [href*="%s"]`, next.HTTP))
	direct.shows("Served by "+next.ID, "viewer/bob")
	key := eval[string](direct, `location.hash = '#key=' + 'A'.repeat(26), localStorage.sessionKey`) // a stranger's link
	direct.until(`location.hash === '#/overview'`)
	direct.visit("audit", "after the failover")
	direct.until(`localStorage.sessionKey === %q`, key)
	direct.visit("overview")
	var jar struct {
		Cookies []network.Cookie `json:"cookies"`
	}
	direct.call("Network.getCookies", object{}, &jar)
	if c := jar.Cookies[0]; c.Name != "__Host-concordat" || !c.HTTPOnly || !c.Secure || c.SameSite != "Strict" {
		t.Errorf("the cookie is %+v", c)
	}
	if status := eval[int](direct, `fetch('/v1/cluster', {headers: {'Concordat-Session-Key': localStorage.sessionKey}}).then((r) => r.status)`); status != 401 {
		t.Errorf("outside the console, the session gets status %d", status)
	}
	_, err := f.Client.RevokeToken(t.Context(), token)
	must(t, err)
	direct.shows("Sign in to Concordat")

	f.signIn(direct, "viewer/bob")
	f.Kill(f.Nodes[slices.IndexFunc(f.Nodes, func(n *local.Node) bool { return n != leader && n != next })].Process)
	direct.shows("No leader responds", next.ID+" has not heard from a leader since")
}

// awaitChecks waits until the demo's checks have passed with more bookings than before.
func (p *page) awaitChecks() {
	p.Helper()
	const checked = `(parseInt(document.querySelector('.checks .note').textContent.replaceAll(',', '')) || 0)`
	p.until(checked + ` > 0`)
	p.until(checked+` > %d && document.querySelectorAll('.checks .good').length === 2`, eval[int](p, checked))
}

func TestDemo(t *testing.T) {
	t.Parallel()
	p, demo := openLink(t, "demo", "--keep")
	p.awaitChecks()
	p.until(`[...document.querySelectorAll('.legend .info dd')].every((dd) => parseFloat(dd.textContent) > 0)`) // throughput and p50
	if p50 := eval[float64](p, `import('./cluster.js').then((m) => m.quantile([{seconds: 1, count: 2}, {seconds: 2, count: 10}], 0.5))`); p50 != 1.375 {
		t.Errorf("the median is %v", p50)
	}

	// Nothing moves while the numbers change. The last two cards grow with their lists.
	const layout = `JSON.stringify([...document.querySelectorAll('.top-bar > *, .demo, .node, .chart, .plot, dd')].map((e) => e.getBoundingClientRect()))`
	before := eval[string](p, layout)
	p.awaitChecks()
	p.until(layout+` === %q`, before)
	p.inspect("demo")

	for _, button := range []string{"Kill the leader", "Pause n2", "Cut off n3", "Kill payments"} {
		p.press(fmt.Sprintf(`[aria-label^=%q]`, button))
		p.shows("No response from")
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
