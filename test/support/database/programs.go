package database

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
)

// Missing is the error for database servers that are not installed.
type Missing struct {
	Servers  []string
	Packages []string // Debian packages to install
}

func (m *Missing) Error() string {
	install := "run as root: apt-get install --no-install-recommends " + strings.Join(m.Packages, " ")
	if runtime.GOOS == "darwin" {
		install = "run: brew install " + strings.ToLower(strings.Join(m.Servers, " "))
	}
	return fmt.Sprintf("missing: %s. Add the directory of the server's programs to $PATH, or %s", strings.Join(m.Servers, " and "), install)
}

// Find returns a *Missing unless both PostgreSQL and MariaDB are installed.
func Find() error {
	_, errPostgres := findPostgres()
	_, _, errMariaDB := findMariaDB()
	postgres, noPostgres := errors.AsType[*Missing](errPostgres)
	mariaDB, noMariaDB := errors.AsType[*Missing](errMariaDB)
	if noPostgres && noMariaDB {
		return &Missing{append(postgres.Servers, mariaDB.Servers...), append(postgres.Packages, mariaDB.Packages...)}
	}
	return cmp.Or(errPostgres, errMariaDB)
}

// places are where Debian and Homebrew put servers outside a user's $PATH.
var places = []string{
	"/usr/lib/postgresql/*/bin", "/usr/sbin", "/usr/local/sbin",
	"/opt/homebrew/opt/postgresql*/bin", "/opt/homebrew/opt/mariadb*/bin", "/usr/local/opt/postgresql*/bin", "/usr/local/opt/mariadb*/bin",
}

// Dirs returns the directories in which servers are searched: those of $PATH, then those of Debian and Homebrew,
// newest version first.
func Dirs() []string {
	dirs := filepath.SplitList(os.Getenv("PATH"))
	for _, pattern := range places {
		found, _ := filepath.Glob(pattern)
		slices.SortStableFunc(found, func(a, b string) int { return cmp.Compare(postgresVersion(b), postgresVersion(a)) })
		dirs = append(dirs, found...)
	}
	return dirs
}

// postgresVersion returns the major version in a path such as /usr/lib/postgresql/15/bin, or 0 if it has none.
func postgresVersion(dir string) int {
	version, _ := strconv.Atoi(strings.TrimPrefix(filepath.Base(filepath.Dir(dir)), "postgresql@"))
	return version
}

// findPostgres returns the directory of PostgreSQL's programs. A user selects a version by putting it in $PATH.
func findPostgres() (string, error) {
	for _, dir := range Dirs() {
		if isProgram(dir, "postgres") && isProgram(dir, "initdb") {
			return dir, nil
		}
	}
	return "", &Missing{[]string{"PostgreSQL"}, []string{"postgresql"}}
}

func isProgram(dir, name string) bool {
	_, err := exec.LookPath(filepath.Join(dir, name))
	return err == nil
}

// findMariaDB returns the paths of mariadbd and mariadb-install-db.
func findMariaDB() (server, install string, err error) {
	for _, dir := range slices.Backward(Dirs()) {
		if isProgram(dir, "mariadbd") {
			server = filepath.Join(dir, "mariadbd")
		}
		if isProgram(dir, "mariadb-install-db") {
			install = filepath.Join(dir, "mariadb-install-db")
		}
	}
	if server == "" || install == "" {
		return "", "", &Missing{[]string{"MariaDB"}, []string{"mariadb-server-core", "mariadb-client-core"}}
	}
	return server, install, nil
}
