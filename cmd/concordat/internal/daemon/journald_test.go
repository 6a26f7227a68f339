package daemon

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
)

func TestPrioritiesOnlyForJournald(t *testing.T) {
	for _, toJournal := range []bool{true, false} {
		stderr, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
		if err != nil {
			t.Fatal(err)
		}
		defer stderr.Close()

		var stat syscall.Stat_t
		if err := syscall.Fstat(int(stderr.Fd()), &stat); err != nil {
			t.Fatal(err)
		}
		want := `^<6>.*started\n<4>.*down\n(<4>.*\n){3,}$`
		if !toJournal { // the variable is inherited, and names another stream
			stat.Ino++
			want = `^([^<].*\n)+$`
		}
		t.Setenv("JOURNAL_STREAM", fmt.Sprintf("%d:%d", stat.Dev, stat.Ino))

		log := hclog.New(&hclog.LoggerOptions{Output: LogOutput(stderr)})
		log.Info("started")
		log.Warn("down")
		log.Warn("several lines", "error", "one\ntwo")
		if got, _ := os.ReadFile(stderr.Name()); !regexp.MustCompile(want).Match(got) {
			t.Errorf("want %s, got:\n%s", want, got)
		}
	}
}
