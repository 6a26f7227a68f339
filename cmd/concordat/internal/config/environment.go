package config

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
)

const (
	// NodesVariable is the environment variable with the default of --nodes.
	NodesVariable = "CONCORDAT_NODES"
	// OperatorVariable has the credentials of the commands that are clients of the cluster. For them it takes precedence
	// over CONCORDAT_CREDENTIALS, which the libraries read too, so one shell can serve an operator and an application.
	OperatorVariable = "CONCORDAT_OPERATOR_CREDENTIALS"
	// HTTPNodesVariable tells the libraries the URLs of the nodes. This program does not read it.
	HTTPNodesVariable = "CONCORDAT_HTTP_NODES"
	// SigningKeysVariable has the keys with which the libraries sign their headers. 'concordat dev' only passes it on.
	SigningKeysVariable = "CONCORDAT_SIGNING_KEYS"
	// DebugTimeoutsVariable makes the libraries extend their timeouts, for 'concordat dev --debug'.
	DebugTimeoutsVariable = "CONCORDAT_DEBUG_TIMEOUTS"
	// ReopensVariable lists, for the command of a drain, the participants whose present server will be reopened afterwards.
	ReopensVariable = "CONCORDAT_DRAIN_REOPENS"
	// SurveyVariable names the file to which the libraries append the records of a survey. 'concordat survey' sets it.
	SurveyVariable = "CONCORDAT_SURVEY"
)

// ServiceVariable matches the NAME=value pairs that Kubernetes sets for a Service named concordat or concordat-….
var ServiceVariable = regexp.MustCompile(`^\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=)`)

// VariableOf returns the environment variable of a setting.
func VariableOf(name string) string {
	return variablePrefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// variablesOf returns the variables that set a flag of cmd. The first takes precedence.
func variablesOf(cmd *cobra.Command, f *pflag.Flag) []string {
	if isClient := cmd.Flags().Lookup("nodes") != nil && !IsDaemon(cmd); isClient && f.Name == "credentials" {
		return []string{OperatorVariable, auth.Variable}
	}
	return []string{VariableOf(f.Name)}
}

// UnknownVariables returns a warning for each CONCORDAT_ variable that neither a command nor a library reads.
func UnknownVariables(root *cobra.Command) (warnings []string) {
	known := []string{HTTPNodesVariable, SigningKeysVariable, DebugTimeoutsVariable, "CONCORDAT_TOKEN", "CONCORDAT_CA"} // of the libraries
	known = append(known, OperatorVariable, ReopensVariable, SurveyVariable)
	for _, name := range slices.Sorted(maps.Keys(AllSettings(root))) {
		known = append(known, VariableOf(name))
	}

	for _, pair := range os.Environ() {
		name, _, _ := strings.Cut(pair, "=")
		if !strings.HasPrefix(name, variablePrefix) || slices.Contains(known, name) || name == localcluster.ExitWithEnv || ServiceVariable.MatchString(pair) {
			continue
		}
		warnings = append(warnings, fmt.Sprintf("the variable %s is unknown and has no effect; the nearest known one is %s", explain.Printable(name), Nearest(name, known)))
	}
	return warnings
}
