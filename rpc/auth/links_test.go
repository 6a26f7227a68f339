package auth

import (
	"errors"
	"os"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// Through such a link, a user could make root create a directory anywhere, or use the CA of another cluster.
func TestAnotherUsersLinkIsNotFollowed(t *testing.T) {
	skip.IfMissing(t, skip.NeedsRoot("give files away"))
	const user = 1234
	t.Chdir(t.TempDir())
	check(errors.Join(Directory("roots").Create(), os.Symlink("roots", "link"), os.Lchown("link", user, user)))

	if err := Directory("link/new").Create(); err == nil || exists("roots/new") {
		t.Errorf("Create: got %v; the directory exists: %t", err, exists("roots/new"))
	}
	if _, err := Directory("link").Issue(Request{Identity: n1}); err == nil {
		t.Error("Issue has followed the link")
	}
}
