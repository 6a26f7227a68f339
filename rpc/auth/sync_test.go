package auth

import (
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
