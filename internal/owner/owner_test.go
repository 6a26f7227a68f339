package owner

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

func TestCheckLinks(t *testing.T) {
	skip.IfMissing(t, skip.NeedsRoot("give files away"))
	const ann, bob = 1234, 1235
	dir := t.TempDir()
	t.Chdir(dir)
	link := func(name, target string, uid int) error {
		return errors.Join(os.Symlink(target, name), os.Lchown(name, uid, uid))
	}
	err := errors.Join(
		os.MkdirAll("ann/data", 0o700), os.Chown("ann", ann, ann), os.Chown("ann/data", ann, ann),
		os.Mkdir("bob", 0o700), os.Chown("bob", bob, bob),
		os.Mkdir("etc", 0o700),
		link("ann/own", "data", ann),
		link("ann/relative", "../etc", ann),
		link("ann/absolute", filepath.Join(dir, "etc"), ann),
		link("ann/dangling", "../etc/new", ann),
		link("ann/neighbor", "../bob", ann),
		link("ann/loop", "loop", ann),
		link("to-etc", "etc", root),
		link("to-ann", "ann", root),
		link("indirect", "ann/relative", root),
	)
	if err != nil {
		t.Fatal(err)
	}

	for path, allowed := range map[string]bool{
		"etc/new/file": true, "ann/new": true, "ann/own/new": true, "to-etc/new": true, "to-ann/data": true, "ann/data/../../etc": true,
		"ann/relative": false, "ann/absolute/new": false, "ann/dangling": false, "ann/neighbor": false, "ann/loop": false,
		"indirect/new": false, "ann/own/../../etc": false,
	} {
		for _, path := range []string{path, dir + "/" + path} {
			if err := CheckLinks(path); (err == nil) != allowed {
				t.Errorf("%s: got %v", path, err)
			}
		}
	}
}

// test/security shows that Become changes the user, which a test cannot undo.
func TestRootsDirectoryMustBePrivate(t *testing.T) {
	skip.IfMissing(t, skip.NeedsRoot("give files away"))
	for _, c := range []struct {
		mode    os.FileMode
		gid     int
		allowed bool
	}{{0o755, 1234, true}, {0o775, root, true}, {0o775, 1234, false}, {0o757, root, false}} {
		dir := t.TempDir()
		if err := errors.Join(os.Chmod(dir, c.mode), os.Chown(dir, root, c.gid)); err != nil {
			t.Fatal(err)
		}
		if err := Become(dir); (err == nil) != c.allowed {
			t.Errorf("mode %v and group %d: got %v", c.mode, c.gid, err)
		}
	}
}
