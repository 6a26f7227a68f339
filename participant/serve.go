package participant

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Work is one branch of a transaction, as the Work function of a kind receives it. Its field ID is the transaction's id, and
// Payload is what the caller submitted for this participant, at most 64 KiB. The libraries and the command line send JSON.
type Work = resource.Work

// Config configures Serve. Store, Nodes and Listener are required.
type Config struct {
	// Store executes the branches and gives the participant its name. The Open of each kind returns one.
	Store resource.Manager
	// Nodes are the addresses, host:port, of some or all nodes of the cluster: their gRPC ports (--listen), not those
	// in --peers. Alerts call them --nodes.
	Nodes []string
	// Listener accepts the calls of the nodes.
	Listener net.Listener
	// Advertise is the address, host:port, at which the nodes reach Listener. The default is Listener's own address,
	// which then must not be a wildcard such as ":7301".
	Advertise string
	// NoRegister leaves it to an operator to add the participant to the cluster's registry.
	NoRegister bool

	// Credentials is the file that 'concordat cert issue participant NAME' wrote. Serve rereads it when it changes.
	// The default is the file that CONCORDAT_CREDENTIALS names or, if all Nodes are on this machine, one in the
	// user's configuration directory.
	Credentials string
	// Insecure turns TLS and access control off. The nodes must run with --insecure too.
	Insecure bool

	// Logger receives the log, including the alerts. The default is slog.Default().
	Logger *slog.Logger
	// MetricsListener, if set, serves /metrics and /healthz over HTTP, with the same TLS as Listener.
	MetricsListener net.Listener
	// AlertAfter is how long a branch may stay in doubt, or fail to settle, before an alert: 10 ms to 1 h. The default
	// is 30 s.
	AlertAfter time.Duration
	// AlertWebhook, if set, is a URL that receives alerts in the format of Alertmanager's /api/v2/alerts.
	AlertWebhook string
	// AlertRepeat is how often an alert is posted while it lasts: 100 ms to 24 h. The default is 1 min.
	AlertRepeat time.Duration
}

// Serve runs a participant until ctx ends, then waits at most 2 s for calls in flight and returns nil. It returns an
// error if c is invalid, the Store cannot be read, or a listener fails. It keeps trying to reach a cluster that is
// down.
//
// Serve closes the listeners. The caller closes the Store afterwards.
func Serve(ctx context.Context, c Config) (err error) {
	for _, l := range []net.Listener{c.Listener, c.MetricsListener} {
		if l != nil {
			defer l.Close()
		}
	}
	if err := c.validate(); err != nil {
		return err
	}
	s := agent.Service{
		Config: agent.Config{
			Name: c.Store.Name(), ResourceManager: c.Store, Logger: agent.Hclog(cmp.Or(c.Logger, slog.Default())),
			AlertAfter: c.AlertAfter, AlertWebhook: c.AlertWebhook, AlertRepeat: c.AlertRepeat,
		},
		Nodes: c.Nodes, Listener: c.Listener, Advertise: c.Advertise, NoRegister: c.NoRegister,
		MetricsListener: c.MetricsListener, Insecure: c.Insecure,
	}
	if !c.Insecure {
		if s.Credentials, err = auth.FindServer(c.Credentials, auth.Participant.Named(s.Name), nil, c.Nodes); err != nil {
			return fmt.Errorf("Config.Credentials: %s", flagsAsFields.Replace(err.Error()))
		}
	}
	return agent.Serve(ctx, s)
}

var flagsAsFields = strings.NewReplacer("--credentials: ", "", "--credentials", "Credentials", "--insecure", "Insecure")

// validate checks c here so that errors name its fields. Package agent would name command-line flags instead.
func (c Config) validate() error {
	switch {
	case c.Store == nil:
		return errors.New("Config.Store: must be set, for example to the result of postgres.Open")
	case c.Listener == nil:
		return errors.New("Config.Listener: must be set, for example to the result of net.Listen")
	case len(c.Nodes) == 0:
		return errors.New("Config.Nodes: must have the address of at least one node")
	case c.Insecure && c.Credentials != "":
		return errors.New("Config.Credentials: must be empty if Insecure is set")
	}
	errs := []error{fsm.CheckParticipant("the Store's name", c.Store.Name())}
	for _, node := range c.Nodes {
		errs = append(errs, rpc.CheckAddress("Config.Nodes", node))
	}
	if c.Advertise != "" {
		errs = append(errs, rpc.CheckAddress("Config.Advertise", c.Advertise))
	} else if tcp, ok := c.Listener.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() && !c.NoRegister {
		errs = append(errs, fmt.Errorf("Config.Advertise: must be an address that a node can dial, because Listener has %s", tcp))
	}
	return errors.Join(errs...)
}
