package server

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

// Config configures a Server. Start from DefaultConfig.
type Config struct {
	// Name is the participant's registered name: 1 to 64 bytes of [a-z0-9-].
	Name            string
	ResourceManager resource.Manager
	Cluster         Cluster
	Logger          hclog.Logger // if nil, nothing is logged
	// Credentials, if set, are watched for expiry and reload failures, which raise an alert.
	Credentials *auth.Credentials
	// Guard, if set, must intercept the Server's calls. The Server keeps its policy current, and confirms new fences
	// with Cluster, which must then be the Go client. agent.Serve sets it.
	Guard *access.Guard
	// Metrics, if set, registers the collectors. They are labelled with Name, so participants can share it.
	Metrics prometheus.Registerer
	// InNode says that the Server runs inside a node (ADR 0068). While the leader uses another endpoint, it then leaves the
	// submitted branches to that one. It also leaves it to the node to log an outage of the database; see Server.Pings.
	InNode bool
	// InquiryDelay is the time from a vote to the first inquiry about the branch (P7). 1 ms to 1 min.
	InquiryDelay time.Duration
	// AlertAfter is how long a branch may stay in doubt, or fail to settle, before an alert. 10 ms to 1 h.
	AlertAfter time.Duration
	// AlertWebhook, if set, is a URL that receives alerts in the format of Alertmanager's /api/v2/alerts.
	AlertWebhook string
	// AlertRepeat is how often an alert is posted while it lasts. 100 ms to 24 h.
	AlertRepeat time.Duration
	// AlertTransport, if set, replaces the HTTP transport that reaches AlertWebhook.
	AlertTransport http.RoundTripper
	// ForgetEvery is how often finished branches are dropped from the journal (P8). 10 ms to 1 h.
	ForgetEvery time.Duration
}

// DefaultConfig returns the default durations. The caller must set Name, ResourceManager and Cluster.
func DefaultConfig() Config { return Config{}.WithDefaults() }

// WithDefaults returns c with the defaults in place of its zero durations.
func (c Config) WithDefaults() Config {
	c.InquiryDelay = cmp.Or(c.InquiryDelay, 500*time.Millisecond)
	c.AlertAfter = cmp.Or(c.AlertAfter, 30*time.Second)
	c.AlertRepeat = cmp.Or(c.AlertRepeat, alerting.DefaultRepeat)
	c.ForgetEvery = cmp.Or(c.ForgetEvery, 5*time.Second)
	return c
}

// Validate reports every field that is missing or outside its limits.
func (c Config) Validate() error {
	errs := []error{fsm.CheckParticipant("Name", c.Name)}
	reject := func(field, limit string, got any) {
		errs = append(errs, fmt.Errorf("%s: %s, got %v", field, limit, got))
	}
	if c.ResourceManager == nil {
		reject("ResourceManager", "must be set", nil)
	}
	if c.Cluster == nil {
		reject("Cluster", "must be set (see client.New)", nil)
	}
	if _, ok := c.Cluster.(*client.Client); c.Guard != nil && !ok {
		reject("Cluster", "must be the Go client if Guard is set (see client.New)", c.Cluster)
	}
	within := func(field string, d, low, high time.Duration) {
		if d < low || d > high {
			reject(field, fmt.Sprintf("%v to %v", low, high), d)
		}
	}
	within("InquiryDelay", c.InquiryDelay, time.Millisecond, time.Minute)
	within("AlertAfter", c.AlertAfter, 10*time.Millisecond, time.Hour)
	within("ForgetEvery", c.ForgetEvery, 10*time.Millisecond, time.Hour)
	if c.AlertWebhook != "" {
		errs = append(errs, alerting.CheckWebhook("AlertWebhook", c.AlertWebhook))
		errs = append(errs, alerting.CheckRepeat("AlertRepeat", c.AlertRepeat))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("participant configuration: %w", err)
	}
	return nil
}
