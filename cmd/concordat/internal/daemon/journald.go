package daemon

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"syscall"

	"github.com/hashicorp/go-hclog"
)

// LogOutput returns the writer for a log that goes to stderr. Under systemd, it adds each line's priority.
func LogOutput(stderr io.Writer) io.Writer {
	if isJournal(stderr) {
		return journalWriter{stderr}
	}
	return stderr
}

// isJournal reports whether w is the stream that systemd has connected to journald (systemd.exec(5)). The variable
// alone does not show that, because a process inherits it even if its output is redirected.
func isJournal(w io.Writer) bool {
	if buffered, ok := w.(*Output); ok {
		w = buffered.stderr
	}
	file, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := file.Stat()
	if err != nil {
		return false
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	return ok && os.Getenv("JOURNAL_STREAM") == fmt.Sprintf("%d:%d", stat.Dev, stat.Ino)
}

// journalPrefixes are the syslog priorities of sd-daemon(3). journald removes them, and counts a line without one as info.
var journalPrefixes = map[hclog.Level]string{hclog.Error: "<3>", hclog.Warn: "<4>", hclog.Info: "<6>", hclog.Debug: "<7>", hclog.Trace: "<7>"}

// journalWriter is an hclog.LevelWriter for journald.
type journalWriter struct{ io.Writer }

func (w journalWriter) LevelWrite(level hclog.Level, entry []byte) (int, error) {
	var prefixed []byte
	for line := range bytes.Lines(entry) {
		prefixed = append(append(prefixed, journalPrefixes[level]...), line...)
	}
	if _, err := w.Write(prefixed); err != nil {
		return 0, err
	}
	return len(entry), nil
}
