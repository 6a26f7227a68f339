package skip

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
)

// goos is a variable for the tests.
var goos = runtime.GOOS

// formulas has the names in Homebrew that differ from those in Debian.
var formulas = map[string]string{
	"mariadb-server-core": "mariadb", "mariadb-client-core": "mariadb", "python3-pip": "python3", "python3-venv": "python3",
	"default-jdk-headless": "openjdk", "nodejs": "node", "npm": "node",
}

// remedy returns the command that installs the packages on this system, or else the advice.
func (m *Missing) remedy() string {
	if len(m.Packages) == 0 {
		return m.Advice
	}
	command := "sudo apt-get install --no-install-recommends "
	names := slices.Clone(m.Packages)
	if goos == "darwin" {
		command = "brew install "
		for i, name := range names {
			names[i] = cmp.Or(formulas[name], name)
		}
	}
	return command + strings.Join(sortedSet(names), " ")
}

func sortedSet(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }

// Report lists the tests in the file, and the commands that would add them. root is the top of the repository.
func Report(root, file string) (string, error) {
	entries, err := read(root, file)
	if err != nil || len(entries) == 0 {
		return "No test was skipped.\n", err
	}
	var install Missing
	var remedies []string
	needs := map[string][]string{}
	for _, e := range entries {
		needs[e.Missing.What] = append(needs[e.Missing.What], strings.TrimPrefix(e.Dir, root+"/")+": "+e.Test)
		if install.Packages = append(install.Packages, e.Missing.Packages...); len(e.Missing.Packages) == 0 {
			remedies = append(remedies, e.Missing.Advice)
		}
	}
	if len(install.Packages) > 0 {
		remedies = append(remedies, install.remedy())
	}
	var out strings.Builder
	for _, what := range slices.Sorted(maps.Keys(needs)) {
		fmt.Fprintf(&out, "Skipped for lack of %s:\n    %s\n", what, strings.Join(sortedSet(needs[what]), "\n    "))
	}
	fmt.Fprintf(&out, "To add them:\n    %s\n", strings.Join(sortedSet(remedies), "\n    "))
	return out.String(), nil
}

// read returns the entries of the file, and on other systems than Linux one for each test file that was not compiled.
func read(root, file string) (entries []entry, err error) {
	text, err := os.ReadFile(file)
	for line := range bytes.Lines(text) {
		var e entry
		if err := json.Unmarshal(line, &e); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		entries = append(entries, e)
	}
	if err != nil || goos == "linux" {
		return entries, err
	}
	err = filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, "_linux_test.go") {
			entries = append(entries, entry{filepath.Dir(path), filepath.Base(path), NeedsLinux("Linux")})
		}
		return err
	})
	return entries, err
}
