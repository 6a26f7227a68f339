// Package owner keeps other users from redirecting a process that runs as root. Its functions do nothing for any other
// user.
//
// A user who can write to a directory can replace its files with symbolic links, and so make a command that runs as root
// overwrite any file (a symlink attack).
//
// A command that works in a data directory opens too many files to guard each one, so it calls Become. A
// command that only creates a few files calls CheckLinks, and creates them with O_EXCL or O_NOFOLLOW.
package owner

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

const (
	root = 0
	// noGroup is the conventional id of a group without privileges.
	noGroup = 65534
	// maxLinks is the number of links after which Linux reports a loop.
	maxLinks = 40
)

// Become makes the process continue as the owner of dir, for good. It does nothing if dir belongs to root or does not
// exist. It fails if CheckLinks does, or if dir belongs to root but other users can write to it.
func Become(dir string) error {
	if os.Geteuid() != root {
		return nil
	}

	info, exists, err := follow(dir)
	switch {
	case err != nil || !exists:
		return err
	case uidOf(info) != root:
		if err := switchUser(uidOf(info), gidOf(info)); err != nil {
			return fmt.Errorf("cannot continue as user %d, who owns %s: %w; run the command as that user", uidOf(info), dir, err)
		}
	case othersCanWrite(info):
		return fmt.Errorf("other users can write to %s, so their links could redirect root: "+
			"run the command as the user who uses the directory, or check its content and run 'chmod go-w' on it", dir)
	}
	return nil
}

// CheckLinks fails if path leads through another user's symbolic link to a place that the user does not own. The last
// elements of path need not exist.
func CheckLinks(path string) error {
	if os.Geteuid() != root {
		return nil
	}
	_, _, err := follow(path)
	return err
}

// follow resolves path and checks its links. It returns the file or, if that does not exist, the last directory on the
// way to it.
func follow(path string) (info fs.FileInfo, exists bool, err error) {
	place := "."
	if filepath.IsAbs(path) {
		place = "/"
	}
	links := map[string]int{} // the owners of the links so far
	exists = true

	for rest, followed := strings.Split(path, "/"), 0; len(rest) > 0 && exists; {
		next := filepath.Join(place, rest[0])
		rest = rest[1:]

		entry, err := os.Lstat(next)
		switch {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ENAMETOOLONG):
			exists = false // the caller will get the same error, and can explain it better
		case err != nil:
			return nil, false, err
		case entry.Mode()&fs.ModeSymlink == 0:
			place = next
		case followed == maxLinks:
			return nil, false, &fs.PathError{Op: "open", Path: path, Err: syscall.ELOOP}
		default:
			target, err := os.Readlink(next)
			if err != nil {
				return nil, false, err
			}
			if filepath.IsAbs(target) {
				place = "/"
			}
			rest = append(strings.Split(target, "/"), rest...)
			links[next] = uidOf(entry)
			followed++
		}
	}

	if info, err = os.Lstat(place); err != nil {
		return nil, false, err
	}
	for link, uid := range links {
		if uid != root && uid != uidOf(info) {
			return nil, false, fmt.Errorf("%s is a link of user %d that leads out of that user's files, so root does not follow it: "+
				"find out who created it, and specify a path without it", link, uid)
		}
	}
	return info, exists, nil
}

// switchUser gives the process the ids of a user. A user without an account, as in a container, gets the group gid,
// unless that is root's.
func switchUser(uid, gid int) error {
	gid = cmp.Or(gid, noGroup)
	var groups []int
	if account, err := user.LookupId(strconv.Itoa(uid)); err == nil {
		names, _ := account.GroupIds() // without them, the process only has fewer privileges
		for _, name := range names {
			if id, err := strconv.Atoi(name); err == nil {
				groups = append(groups, id)
			}
		}
		if gid, err = strconv.Atoi(account.Gid); err != nil {
			return err
		}
	}
	return cmp.Or(syscall.Setgroups(groups), syscall.Setgid(gid), syscall.Setuid(uid))
}

func othersCanWrite(info fs.FileInfo) bool {
	return info.Mode()&0o002 != 0 || info.Mode()&0o020 != 0 && gidOf(info) != root
}

func uidOf(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Uid) }
func gidOf(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Gid) }
