package dbserver

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/concordat-tx/concordat/cmd/concordat/local/database"
)

// mySQLVersion is the version to install if the machine has no MySQL.
const mySQLVersion = "8.4"

// StartMySQL starts a new server. It uses the machine's MySQL, or else installs conda-forge's, since Debian has none.
func StartMySQL(ctx context.Context) (*MariaDB, error) {
	mysqld, err := findMySQL(ctx, database.Dirs())
	if err != nil {
		return nil, err
	}
	return database.StartMySQL(ctx, mysqld)
}

// findMySQL returns the path of the first MySQL server in dirs, or else of the one that it installs.
func findMySQL(ctx context.Context, dirs []string) (string, error) {
	for _, dir := range dirs {
		mysqld := filepath.Join(dir, "mysqld")
		// MariaDB installs a link of that name.
		if version, err := exec.CommandContext(ctx, mysqld, "--version").Output(); err == nil && !bytes.Contains(version, []byte("MariaDB")) {
			return mysqld, nil
		}
	}
	if _, err := exec.LookPath("micromamba"); err != nil {
		return "", fmt.Errorf("MySQL is missing, and the tests need it: install MySQL %s and add the directory of its mysqld to $PATH, "+
			"or install micromamba, with which the tests install MySQL from conda-forge", mySQLVersion)
	}
	prefix, err := installMySQL(ctx)
	if err != nil {
		return "", fmt.Errorf("MySQL is missing, and the tests need it: %w", err)
	}
	return filepath.Join(prefix, "bin", "mysqld"), nil
}

// installMySQL installs MySQL in a cache directory unless it is there, and returns that directory.
func installMySQL(ctx context.Context) (prefix string, err error) {
	cache := "/var/cache" // root runs the server as a user who cannot read root's home directory
	if os.Geteuid() != 0 {
		if cache, err = os.UserCacheDir(); err != nil {
			return "", err
		}
	}
	prefix = filepath.Join(cache, "concordat", "mysql-"+mySQLVersion)
	if err := os.MkdirAll(filepath.Dir(prefix), 0o755); err != nil {
		return "", err
	}
	lock, err := os.Create(prefix + ".lock") // test binaries run concurrently
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	complete := filepath.Join(prefix, "complete")
	if _, err := os.Stat(complete); err == nil {
		return prefix, nil
	}
	if err := os.RemoveAll(prefix); err != nil { // an interrupted installation
		return "", err
	}
	install := exec.CommandContext(ctx, "micromamba", "create", "-y", "-p", prefix, "-c", "conda-forge", "mysql-server="+mySQLVersion)
	if out, err := install.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%s: %w\n%s", install, err, out)
	}
	return prefix, os.WriteFile(complete, nil, 0o644)
}
