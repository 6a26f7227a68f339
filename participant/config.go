package participant

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Cluster is how a participant asks the coordinator's nodes. A client.Client is one.
type Cluster interface {
	// Nodes are the addresses to ask, at least one for inquiries to work. The
	// list may change between calls.
	Nodes() []string
	// Outcomes asks one node. The call must end with ctx.
	Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error)
}

// Config is what a Server needs. DefaultConfig has the usual times.
type Config struct {
	// Name is the participant's registered name: 1 to 64 bytes of [a-z0-9-].
	Name            string
	ResourceManager ResourceManager
	Cluster         Cluster
	// Logger; nil logs nothing.
	Logger hclog.Logger
	// Metrics takes the collectors; nil keeps them to the Server. They carry
	// the participant's name, so several participants may share one registry.
	Metrics prometheus.Registerer
	// InquiryDelay is how long a branch may be prepared before the cluster is
	// asked about it (P7). 1 ms to 1 min.
	InquiryDelay time.Duration
	// AlertAfter is how long a branch may stay prepared, or a decided one fail
	// to settle, before an operator is told. 10 ms to 1 h.
	AlertAfter time.Duration
	// AlertWebhook is the URL that alerts are posted to, in the form of
	// Alertmanager's /api/v2/alerts; empty: nowhere.
	AlertWebhook string
	// AlertRepeat is how often an alert is posted while it lasts. 100 ms to 24 h.
	AlertRepeat time.Duration
	// ForgetEvery is how often the cluster is asked which finished branches
	// may be forgotten. 10 ms to 1 h.
	ForgetEvery time.Duration
	// HeuristicCommit and HeuristicRollback name prepared branches that Open commits or rolls back,
	// as an operator has decided: for those that the cluster has lost. Each is ID@ATTEMPT, as in
	// the alert, so that no later attempt is meant.
	HeuristicCommit, HeuristicRollback []string
}

// DefaultConfig has every time and count set; Name, ResourceManager and
// Cluster are the caller's.
func DefaultConfig() Config {
	return Config{
		InquiryDelay: 500 * time.Millisecond,
		AlertAfter:   30 * time.Second,
		AlertRepeat:  alerting.DefaultRepeat,
		ForgetEvery:  5 * time.Second,
	}
}

// Validate reports every field that is missing or outside its limits.
func (c Config) Validate() error {
	var errs []error
	if err := fsm.CheckParticipant("Name", c.Name); err != nil {
		errs = append(errs, err)
	}
	refuse := func(field, limit string, got any) {
		errs = append(errs, fmt.Errorf("%s: %s, got %v", field, limit, got))
	}
	if c.ResourceManager == nil {
		refuse("ResourceManager", "must be set", nil)
	}
	if c.Cluster == nil {
		refuse("Cluster", "must be set (see client.New)", nil)
	}
	within := func(field string, d, low, high time.Duration) {
		if d < low || d > high {
			refuse(field, fmt.Sprintf("%v to %v", low, high), d)
		}
	}
	within("InquiryDelay", c.InquiryDelay, time.Millisecond, time.Minute)
	within("AlertAfter", c.AlertAfter, 10*time.Millisecond, time.Hour)
	within("ForgetEvery", c.ForgetEvery, 10*time.Millisecond, time.Hour)
	for _, branch := range c.HeuristicCommit {
		if slices.Contains(c.HeuristicRollback, branch) {
			refuse("HeuristicRollback", "no branch that HeuristicCommit names as well", branch)
		}
	}
	if c.AlertWebhook != "" {
		if err := alerting.CheckWebhook("AlertWebhook", c.AlertWebhook); err != nil {
			errs = append(errs, err)
		}
		if err := alerting.CheckRepeat("AlertRepeat", c.AlertRepeat); err != nil {
			errs = append(errs, err)
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("participant configuration: %w", err)
	}
	return nil
}
