package scanners

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const (
	sdk = "../../../sdk"

	postgres = "postgres"
	mysql    = "mysql" // and MariaDB

	unknownMode = "?"
)

// A text is SQL for one database, and the value of its sql_mode or standard_conforming_strings.
type text struct{ database, mode, sql string }

// A scan is what one library has found in one text.
type scan struct {
	elapsed  time.Duration
	findings []string
}

// A library is a program that scans texts, as the package's comment describes.
type library struct {
	name             string
	command          []string
	knowsHandedOvers bool // it classifies the texts of sdk/testdata/handed-over-reads.json
}

// buildLibraries compiles the programs. The Makefile has already compiled the TypeScript library.
func buildLibraries(t testing.TB) []library {
	dir := t.TempDir()

	module, err := filepath.Abs(sdk + "/go")
	must(t, err)
	source, err := filepath.Abs("testdata/scan.go")
	must(t, err)
	overlay, err := json.Marshal(map[string]map[string]string{"Replace": {module + "/internal/scan/main.go": source}})
	must(t, err)
	must(t, os.WriteFile(dir+"/overlay.json", overlay, 0o600))
	run(t, nil, "go", "build", "-C", module, "-overlay", dir+"/overlay.json", "-o", dir+"/scan", "./internal/scan")

	run(t, nil, "javac", "-J-XX:TieredStopAtLevel=1", "-d", dir, "-sourcepath", sdk+"/java/concordat-core/src/main/java", "testdata/Scan.java")

	return []library{
		{"go", []string{dir + "/scan"}, false},
		{"java", []string{"java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", dir, "io.github.concordattx.internal.localtx.Scan"}, true},
		{"python", []string{"env", "PYTHONPATH=" + sdk + "/python/src", "python3", "-B", "testdata/scan.py"}, true},
		{"typescript", []string{"node", "testdata/scan.mts"}, false},
	}
}

// scan returns a result for each text.
func (l library) scan(t testing.TB, texts []text) (scans []scan) {
	var input []byte
	for _, text := range texts {
		input = fmt.Appendf(input, "%s\t%s\t%s\n", text.database, text.mode, base64.StdEncoding.EncodeToString([]byte(text.sql)))
	}

	for line := range strings.Lines(run(t, input, l.command...)) {
		words := strings.Fields(line)
		elapsed, err := time.ParseDuration(words[0] + "ns")
		must(t, err)
		scans = append(scans, scan{elapsed, words[1:]})
	}
	if len(scans) != len(texts) {
		t.Fatalf("%s: %d results for %d texts", l.name, len(scans), len(texts))
	}
	return scans
}

func run(t testing.TB, input []byte, command ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), command[0], command[1:]...)
	cmd.Stdin = bytes.NewReader(input)
	cmd.Stderr = os.Stderr
	output, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v", cmd, err)
	}
	return string(output)
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
