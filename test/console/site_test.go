package console

import (
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
)

var site = flag.String("site", "", "test the documentation site in this directory, which make docs has built")

// searchDialog finds the search, which the generator keeps in a shadow tree.
const searchDialog = `[...document.body.children].find((e) => e.shadowRoot).shadowRoot`

// openSite serves the site, and opens its home page.
func openSite(t *testing.T) (p *page, url string) {
	if *site == "" {
		t.Skip("runs with -site")
	}
	server := httptest.NewServer(http.FileServer(http.Dir(*site)))
	t.Cleanup(server.Close)
	return open(t, server.URL), server.URL
}

// A search for a standard term, or for the text of an error, has the right page among its first three results.
func TestSiteSearch(t *testing.T) {
	p, _ := openSite(t)
	p.press(".md-search__button")
	p.until(`%s.activeElement.matches('input')`, searchDialog)

	for _, c := range []struct{ query, page string }{
		{"high availability", "operate/deploy"},
		{"XA", "guides/mysql"},
		{"saga", "start/when-to-use"},
		{"deadlock", "guides/interactive"},
		{"stuck transaction", "operate/runbook"},
		{"prepared transactions are disabled", "operate/runbook"},
		{"installation", "start/install"},
		{"troubleshooting", "operate/runbook"},
		{"disaster recovery", "operate/backup"},
		{"point-in-time recovery", "operate/consistent-backups"},
		{"mTLS", "operate/security"},
		{"integration test", "guides/testing"},
		{"a branch waited longer than its lock timeout", "reference/errors"},
	} {
		first := p.search(c.query)
		t.Logf("%s: %v", c.query, first)
		if !strings.Contains(strings.Join(first, " "), "/docs/"+c.page+"/") {
			t.Errorf("the first results for %q lack %s", c.query, c.page)
		}
	}
}

// A whole error message, with its ids and names, finds its entry in the error reference.
func TestSiteSearchForPastedErrors(t *testing.T) {
	p, _ := openSite(t)
	p.press(".md-search__button")
	p.until(`%s.activeElement.matches('input')`, searchDialog)

	for anchor, message := range map[string]string{
		"service-busy": "concordat: conflict: transaction n4h6hyuzgn5kagcqefn2: the service is busy: it is stopping, " +
			"or has no free thread for this transaction (POST http://payments:8080)",
		"call-still-in-progress": "concordat: rollback-only: transaction k3x9: the service cannot commit: a call is still in progress: " +
			"wait for all calls before you return",
		"missing-receipt": "ConcordatException$MissingReceipt: transaction llhafb2p3ugqempozdnu: the response has no valid Concordat-Receipts " +
			"header, so the service's work may have committed outside the transaction (POST http://seats/book: 200). Add Concordat to that service, " +
			"bypass any cache for requests with the header Concordat-Transaction, or wrap the call in Concordat.outside if its work may commit " +
			"independently (in Spring, concordat.excluded-clients excludes a whole client)",
		"no-signing-key": "ValueError: this service has no signing key, but a route takes part in transactions: set CONCORDAT_SIGNING_KEYS or " +
			"the signing_keys option. In a test, turn on concordat.testing before the application starts",
		"transaction-too-large": "transaction q7c2mmw4: a transaction can call one service at most 64 times; do more in each call",
		"unwrapped-pool-or-client": "2027/01/04 10:11:12 concordat: POST /orders succeeded in transaction x81kq without using a wrapped pool or calling a " +
			"service. Anything that it wrote was committed outside the transaction: wrap the pool, and pass the request's context to every statement (with " +
			"gin: c.Request.Context()). This is logged once for each route",
		"unsupported-driver-features": "concordat: savepoint sp_1742 does not exist in this transaction",
		"not-set-up":                  `transaction zz41p: the database is not set up for this user: ERROR: permission denied for schema concordat`,
		"client-not-configured":       `TypeError: the node "tc-1.internal" is not a URL such as https://HOST:7201`,
		"unsupported-framework": "java.lang.IllegalStateException: a suspend function cannot be a @ConcordatTransaction, because a transaction " +
			"is bound to its thread. Make com.acme.Checkout.pay an ordinary function, and do its work on that thread",
	} {
		if first := p.search(message); !slices.Contains(first, "/docs/reference/errors/#"+anchor) {
			t.Errorf("the first results for %q lack #%s: %v", message, anchor, first)
		}
	}
}

// Every entry is found by its shortest message, which has the fewest words to set it apart from other pages.
func TestSiteSearchForEveryEntry(t *testing.T) {
	p, url := openSite(t)
	p.do(chromedp.Navigate(url + "/docs/reference/errors/"))
	p.until(`typeof errorMessages !== 'undefined'`)
	messages := eval[map[string]string](p, `Object.fromEntries(errorMessages
		.toSorted((a, b) => b.parts.join().length - a.parts.join().length)
		.map(({ title, parts }) => [[...document.querySelectorAll('h2, h3')].find((h) => h.firstChild.textContent === title).id, parts.join(' x17 ')]))`)
	if len(messages) < 50 {
		t.Fatalf("only %d entries have messages", len(messages))
	}

	p.press(".md-search__button")
	p.until(`%s.activeElement.matches('input')`, searchDialog)
	for anchor, message := range messages {
		if first := p.search("transaction k3x9: " + message); !slices.Contains(first, "/docs/reference/errors/#"+anchor) {
			t.Errorf("the first results for %q lack #%s: %v", message, anchor, first)
		}
	}
}

// search replaces the query in the open dialog, and returns the paths and anchors of the first three results.
func (p *page) search(query string) []string {
	p.Helper()
	paths := fmt.Sprintf(`[...%s.querySelectorAll('ol a')].map((a) => a.pathname + a.hash)`, searchDialog)
	before := eval[string](p, `%s.join()`, paths)

	eval[bool](p, `%s.activeElement.select(), true`, searchDialog)
	p.call("Input.insertText", object{"text": query}, nil)
	p.until(`!['', %q].includes(%s.join())`, before, paths)
	return eval[[]string](p, `%s.slice(0, 3)`, paths)
}

// The diagrams are drawn without loading anything from another host, and their pages fit a phone.
func TestSiteDiagrams(t *testing.T) {
	p, url := openSite(t)
	for name, path := range map[string]string{"home": "/", "commit": "/docs/guides/interactive/", "failover": "/docs/start/failover/"} {
		p.do(chromedp.EmulateViewport(1280, 860), chromedp.Navigate(url+path))
		p.until(`document.querySelector('div.mermaid').clientHeight > 0`)

		foreign := eval[[]string](p, `performance.getEntriesByType('resource').map((r) => r.name).filter((name) => !name.startsWith(origin))`)
		if len(foreign) > 0 {
			t.Errorf("%s loads %v", path, foreign)
		}

		for _, width := range []int64{1280, 390} {
			p.emulate(width, "light")
			p.checkWidth(name)
			if *review != "" {
				p.save(filepath.Join(*review, fmt.Sprintf("site-%s-%d.png", name, width)), chromedp.FullScreenshot(100))
			}
		}
	}
}
