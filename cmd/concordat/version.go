package main

import (
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
)

// upgradeLevel is the highest level of a step in CHANGELOG.md. 'go test ./test/arch -run Changelog -update' sets it.
const upgradeLevel = 4

func newVersionCommand(a *app) *cobra.Command {
	return a.printing(&cobra.Command{
		Use:     "version",
		Short:   "Print the version of this program",
		Example: "  concordat version -o json",
	}, func([]string) (*output, error) {
		fields := object{
			"version": node.Version(), "upgrade_level": upgradeLevel, "commit": commit(), "go": runtime.Version(),
			"max_cluster_version": fsm.MaxVersion,
		}
		return show(fields, line("%s", versionLine())), nil
	})
}

// versionLine returns what 'concordat version' and 'concordat --version' print.
func versionLine() string {
	return fmt.Sprintf("concordat %s (upgrade level %d, commit %s, %s, cluster versions up to %d)",
		node.Version(), upgradeLevel, dash(commit()), runtime.Version(), fsm.MaxVersion)
}

// commit returns the VCS revision of the build, or "".
func commit() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				return s.Value
			}
		}
	}
	return ""
}
