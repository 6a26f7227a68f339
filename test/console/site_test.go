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

	"github.com/concordat-tx/concordat/test/support/testgroup"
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
	testgroup.Site(t)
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

// A whole error message, with its ids and its name, finds its entry in the error reference.
func TestSiteSearchForPastedErrors(t *testing.T) {
	testgroup.Site(t)
	p, url := openSite(t)
	p.do(chromedp.Navigate(url + "/docs/reference/errors/"))
	p.until(`typeof errorQueries !== 'undefined'`)
	names := eval[[]string](p, `Object.keys(errorQueries)`)
	if len(names) < 50 {
		t.Fatalf("only %d errors have a query", len(names))
	}

	p.press(".md-search__button")
	p.until(`%s.activeElement.matches('input')`, searchDialog)
	for _, name := range names {
		message := "concordat: transaction k3x9: POST http://payments:8080 failed [" + name + "] (SQLSTATE YC002)"
		if first := p.search(message); !slices.Contains(first, "/docs/reference/errors/#"+name) {
			t.Errorf("the first results for %q lack its entry: %v", message, first)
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
	testgroup.Site(t)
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
