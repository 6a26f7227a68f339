package config

import (
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/auth"
)

// CheckListeners finds the errors that cmd would report only when it listens.
func CheckListeners(cmd *cobra.Command) error {
	var errs []error
	unregistered, _ := cmd.Flags().GetBool("no-register")
	for _, f := range SettingsOf(cmd) {
		prefix, listens := strings.CutSuffix(f.Name, "listen")
		if !listens || f.Value.String() == "" {
			continue
		}
		address, err := net.ResolveTCPAddr("tcp", f.Value.String())
		switch advertise := cmd.Flag(prefix + "advertise"); {
		case err != nil:
			errs = append(errs, fmt.Errorf("--%s is not a usable host:port: %w", f.Name, err))
		case advertise == nil, advertise.Value.String() != "":
		case (address.IP == nil || address.IP.IsUnspecified()) && !unregistered:
			errs = append(errs, fmt.Errorf("--%s is required because --%s is a wildcard address", advertise.Name, f.Name))
		}
	}
	return errors.Join(errs...)
}

// CheckCredentials reads the credentials file of cmd, if it has one, and checks its expiry and identity.
func CheckCredentials(cmd *cobra.Command) error {
	path, _ := cmd.Flags().GetString("credentials")
	insecure, _ := cmd.Flags().GetBool("insecure")
	if info, err := os.Stat(path); path == "" || insecure || err == nil && info.IsDir() {
		return nil
	}
	_, err := auth.Find(path)
	for flagName, role := range map[string]auth.Role{"id": auth.Node, "name": auth.Participant} {
		if name, _ := cmd.Flags().GetString(flagName); name != "" && IsDaemon(cmd) {
			_, err = auth.FindServer(path, role.Named(name), nil, nil)
		}
	}
	return err
}
