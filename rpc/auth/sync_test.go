package auth

import (
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/test/support/syncs"
)

// A certificate is in issued.log before its file exists, so that it can always be revoked.
func TestIssueSyncs(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		check(Directory(dir).Create())
		return func() error {
			_, err := Directory(dir).Issue(Request{Identity: n1})
			return err
		}
	}, issuedFile, ".new-*", ".: * node-n1.pem *")
}

// A step that reported success without its files could leave credentials whose CA is lost.
func TestCreateAndRotateSync(t *testing.T) {
	replaced := func(files int) []string { return slices.Repeat([]string{".new-*", ".: *"}, files) }
	syncs.Want(t, func(dir string) func() error { return Directory(dir).Create },
		slices.Concat(replaced(1), []string{issuedFile}, replaced(3))...)

	syncs.Want(t, func(dir string) func() error {
		check(Directory(dir).Create())
		return func() error { return Directory(dir).AddCA(nil) }
	}, replaced(4)...)
}
