package alerting

import (
	"slices"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// warnings are the alerts that can wait for working hours.
var warnings = []string{"agent", "certificate", "failing_transactions", "impaired", "in_doubt", "join", "stale_endpoint", "stranger", "undelivered"}

// Severity returns the severity of the alert with that name. An alert is critical unless it is listed as a warning.
//
// Operators route alerts by severity, so the webhook and the Prometheus rule of the same name must agree on it.
// test/deploy checks that.
func Severity(name string) pb.Alert_Severity {
	if slices.Contains(warnings, name) {
		return pb.Alert_WARNING
	}
	return pb.Alert_CRITICAL
}
