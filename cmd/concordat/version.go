package main

import (
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
)

func newVersionCommand(a *app) *cobra.Command {
	return a.printing(&cobra.Command{
		Use:     "version",
		Short:   "Print the version of this program",
		Example: "  concordat version -o json",
	}, func([]string) (*output, error) {
		version, commit := node.Version(), commit()
		return show(object{"version": version, "commit": commit, "go": runtime.Version(), "max_cluster_version": fsm.MaxVersion},
			line("concordat %s (commit %s, %s, cluster versions up to %d)", version, dash(commit), runtime.Version(), fsm.MaxVersion)), nil
	})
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
