// Package console tests the web console in Chromium, against clusters of real processes.
package console

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	// chromium is Debian's build without the browser's own user interface.
	chromium   = "chromium-headless-shell"
	axePackage = "axe-core@4.14.2"
)

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, func(dir string) error {
		for _, program := range []string{chromium, "npm"} {
			if err := skip.NeedsProgram(program, program); err != nil {
				return err
			}
		}
		npm := exec.Command("npm", "install", "--prefix", dir, "--prefer-offline", "--ignore-scripts", "--no-audit", axePackage)
		if out, err := npm.CombinedOutput(); err != nil {
			return fmt.Errorf("npm install: %w\n%s", err, out)
		}
		if err := os.Chdir("../.."); err != nil { // build in the product's module
			return err
		}
		return cluster.Build("docs/examples/quickstart")(dir)
	}))
}

type object = map[string]any

// page is a browser with one tab. A script error or a violation of the Content-Security-Policy fails its test.
type page struct {
	*testing.T
	ctx context.Context

	mu     sync.Mutex // guards errors
	errors []string
}

func open(t *testing.T, url string) *page {
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.NoSandbox, chromedp.DisableGPU, chromedp.IgnoreCertErrors,
		chromedp.ExecPath(chromium), chromedp.Flag("font-render-hinting", "none"), chromedp.Flag("disable-lcd-text", true))
	browser, stop := chromedp.NewExecAllocator(context.Background(), options...)
	p := &page{T: t}
	ctx, cancel := chromedp.NewContext(browser, chromedp.WithListener(p.onEvent))
	p.ctx = ctx
	t.Cleanup(func() {
		cancel()
		stop()
		for _, text := range p.takeErrors() {
			t.Error(text)
		}
	})
	p.do(chromedp.EmulateViewport(1280, 860), chromedp.Navigate(url))
	return p
}

func (p *page) onEvent(event any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch e := event.(type) {
	case *runtime.EventExceptionThrown:
		text, _ := json.Marshal(e.ExceptionDetails.Exception)
		p.errors = append(p.errors, string(text))
	case *log.EventEntryAdded:
		if e.Entry.Level == "error" && e.Entry.Source != "network" { // requests fail while a node is down
			p.errors = append(p.errors, e.Entry.Text)
		}
	}
}

func (p *page) takeErrors() (errors []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	errors = p.errors
	p.errors = nil
	return errors
}

func (p *page) do(steps ...chromedp.Action[chromedp.Void]) {
	p.Helper()
	must(p, chromedp.Do(p.ctx, steps...))
}

// call sends a command of the DevTools protocol to the tab.
func (p *page) call(method string, parameters object, result any) {
	p.Helper()
	must(p, chromedp.FromContext(p.ctx).Target.Call(p.ctx, method, parameters, result))
}

// eval returns the value of a JavaScript expression or of its promise.
func eval[T any](p *page, format string, args ...any) T {
	p.Helper()
	value, err := chromedp.Run(p.ctx, chromedp.Evaluate[T](fmt.Sprintf(format, args...), chromedp.EvalAwaitPromise))
	must(p, err)
	return value
}

// holds reports whether a JavaScript expression is true. It ignores errors, which a navigation causes.
func (p *page) holds(condition string) bool {
	ok, _ := chromedp.Run(p.ctx, chromedp.Evaluate[bool]("Boolean("+condition+")"))
	return ok
}

// until waits until a JavaScript expression holds.
func (p *page) until(format string, args ...any) {
	p.Helper()
	condition := fmt.Sprintf(format, args...)
	for deadline := time.Now().Add(cluster.Patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if p.holds(condition) {
			return
		}
	}
	p.Fatalf("timed out waiting for %.300s; the page shows:\n%.2000s", condition, eval[string](p, `document.body.innerText.replace(/\s+/g, ' ')`))
}

// shows waits for each text.
func (p *page) shows(texts ...string) {
	p.Helper()
	for _, text := range texts {
		p.until(`document.body.textContent.includes(%q)`, text)
	}
}

// visit opens a view, and waits for its data and for each text.
func (p *page) visit(view string, texts ...string) {
	p.Helper()
	eval[string](p, `location.hash = %q`, "#/"+view)
	p.until(`document.querySelector('main').dataset.url === location.hash && !document.querySelector('[aria-busy]')`)
	p.shows(texts...)
}

// focus waits until an element is enabled, and moves the keyboard focus to it.
func (p *page) focus(selector string) {
	p.Helper()
	p.until(`(document.querySelector(%[1]q).focus(), document.activeElement.matches(%[1]q))`, selector)
}

// enter types text at the focus and presses Enter.
func (p *page) enter(text string) {
	p.Helper()
	if text != "" {
		p.call("Input.insertText", object{"text": text}, nil)
	}
	p.do(chromedp.KeyEvent("\r"))
}

// press activates a button or a link. All tests use only the keyboard.
func (p *page) press(selector string) {
	p.Helper()
	p.focus(selector)
	p.enter("")
}

// emulate sets the width in pixels, and the system's color scheme: light or dark.
func (p *page) emulate(width int64, scheme string) {
	p.do(chromedp.EmulateViewport(width, 860))
	p.call("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
}

// inspect checks that the current view fits every width, and passes axe-core on a phone and on a desktop.
func (p *page) inspect(name string) {
	p.Helper()
	if !eval[bool](p, `'axe' in window`) {
		axe, err := os.ReadFile(cluster.Program("node_modules/axe-core/axe.min.js"))
		must(p, err)
		eval[bool](p, "%s; true", axe)
	}
	for _, width := range []int64{1024, 1600} {
		p.emulate(width, "light")
		p.checkWidth(name)
		p.saveForReview(name, width)
	}
	for _, screen := range []struct {
		width  int64
		scheme string
	}{{390, "dark"}, {1280, "light"}} {
		p.emulate(screen.width, screen.scheme)
		p.checkWidth(name)
		violations := eval[[]string](p, `axe.run({resultTypes: ['violations'], preload: false}).then(({violations}) =>
			violations.map(({id, nodes}) => id + ': ' + nodes[0].html + ' ' + nodes[0].failureSummary))`)
		if len(violations) > 0 {
			p.Errorf("%s at %v:\n%s", name, screen, strings.Join(violations, "\n"))
		}
		p.saveForReview(name, screen.width)
	}
}

func (p *page) saveForReview(name string, width int64) {
	if *review != "" {
		p.save(filepath.Join(*review, fmt.Sprintf("%s-%d.png", name, width)), chromedp.FullScreenshot(100))
	}
}

func (p *page) checkWidth(name string) {
	p.Helper()
	if !eval[bool](p, `[...document.querySelectorAll('html, .card, dialog')].every((e) => e.scrollWidth <= e.clientWidth)`) {
		p.Errorf("%s overflows at %d px", name, eval[int](p, `innerWidth`))
	}
	if !eval[bool](p, `[...document.querySelectorAll('.legend dt')].every((e) => e.scrollWidth <= e.clientWidth)`) {
		p.Errorf("%s has a label in a legend that runs into the next at %d px", name, eval[int](p, `innerWidth`))
	}
	const isUnreadable = `e.checkVisibility() && (e.scrollWidth > e.clientWidth || e.clientWidth < 70)`
	if texts := eval[[]string](p, `[...document.querySelectorAll('h1, table:not(.diagram) td')].filter((e) => %s).map((e) => e.textContent)`, isUnreadable); len(texts) > 0 {
		p.Errorf("%s cuts or squeezes %.200q at %d px", name, texts[0], eval[int](p, `innerWidth`))
	}
	const offset = `chart.querySelector('.y-axis').getBoundingClientRect().height - chart.querySelector('.plot').getBoundingClientRect().height`
	if !eval[bool](p, `[...document.querySelectorAll('.chart')].every((chart) => Math.abs(%s - 20) < 1)`, offset) {
		p.Errorf("%s has a chart that does not fit its axis at %d px", name, eval[int](p, `innerWidth`))
	}
}

func (p *page) save(path string, screenshot chromedp.Action[[]byte]) {
	png, err := chromedp.Run(p.ctx, screenshot)
	must(p, err)
	must(p, os.WriteFile(path, png, 0o644))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
