package console

import (
	"flag"
	"os"
	"path/filepath"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	screenshots = flag.String("screenshots", "", "write the pictures of the README to this `directory`")
	review      = flag.String("review", "", "write a picture of every inspected view to this `directory`")
)

func TestScreenshots(t *testing.T) {
	if *screenshots == "" {
		t.Skip("run make screenshots")
	}
	if _, err := os.Stat("/usr/share/fonts/opentype/inter"); err != nil {
		t.Fatal(&skip.Missing{What: "the fonts", Packages: []string{"fonts-inter", "fonts-jetbrains-mono"}})
	}
	t.Setenv("TMPDIR", "/var/tmp") // the pictures show a real disk
	save := func(p *page, name string, height int64) {
		p.do(chromedp.EmulateViewport(1400, height, chromedp.EmulateScale(1.5)))
		p.focus("main")
		eval[bool](p, `scrollTo(0, 0), true`)
		p.save(filepath.Join(*screenshots, name), chromedp.CaptureScreenshot())
	}
	t.Run("console", func(t *testing.T) {
		f := start(t, localcluster.Config{Participants: []string{"profiles"}})
		f.leaveInDoubt("booking-42", put("profiles", "a"))
		p := f.openNode(f.Follower(), "operator/ann")
		p.visit("transaction?id=booking-42", "seats has applied", "The leader cannot reach it")
		p.until(`/for \d\d s/.test(document.querySelector('h1').textContent)`)
		save(p, "console.png", 975)
	})
	t.Run("names", func(t *testing.T) {
		f := start(t, localcluster.Config{ServerArgs: []string{"--alert-after", "5s"}})
		p := f.openNode(f.Follower(), "viewer/ann")
		f.failCheckouts(p)
		save(p, "names.png", 620)
	})
	t.Run("quickstart", func(t *testing.T) {
		link, _ := startQuickstart(t)
		p := open(t, link)
		p.shows("The cluster is healthy", "Rolled back", "Committed")
		p.press(`tbody a[href^="#/transaction?"]`)
		p.shows("was undone")
		save(p, "rollback.png", 575)
	})
	t.Run("failover", func(t *testing.T) {
		p, _ := openDemo(t)
		p.awaitChecks()
		p.do(chromedp.Reload()) // empties the charts
		p.emulate(1400, "dark")
		p.until(`performance.now() > 19_000`)
		p.press(`[aria-label^="Kill the leader"]`)
		p.until(`performance.now() > 31_000`)
		save(p, "failover.png", 1110)
	})
}
