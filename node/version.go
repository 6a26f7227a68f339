package node

import (
	"runtime/debug"
	"strings"
)

// release is set by the linker: see .goreleaser.yaml.
var release string

// archived is the commit in a tree that 'git archive' has written: see .gitattributes.
const archived = "$Format:%H$"

// Version returns the version of the release, or else the module version recorded by the build, or "devel" with the
// commit of an archive.
func Version() string {
	if release != "" {
		return release
	}
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" && info.Main.Version != "(devel)" {
		return info.Main.Version
	}
	if !strings.HasPrefix(archived, "$") {
		return "devel-" + archived
	}
	return "devel"
}
