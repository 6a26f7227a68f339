package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/transport"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/node/otlp"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// serverFlags holds the flags that do not map directly to a field of node.Config.
type serverFlags struct {
	peers []string
	raft  string // --raft-listen
	otlp  string
	wan   bool
	log   *logFlags
}

func newServerCommand(a *app) *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "server --id ID --data-dir DIR --peers ID=host:port,…",
		Short: "Run one coordinator node",
		Long: `Run one coordinator node. Start the nodes of a new cluster with the same --peers;
--id selects this node's entry. Later, --peers only says where the nodes are now, and an
empty node that is not a member joins them. A cluster of three nodes tolerates the
loss of one. On Ctrl-C or SIGTERM the node transfers its leadership and
shuts down gracefully.

All ports use TLS. If all nodes run on this machine, they create their credentials in the
user's configuration directory. For several machines, see 'concordat init'.`,
		Example: `  concordat server --id n1 --data-dir data/n1 --listen 127.0.0.1:7001 --http-listen 127.0.0.1:7201 \
      --peers n1=127.0.0.1:7101,n2=127.0.0.1:7102,n3=127.0.0.1:7103`,
	})
}

// nodeCommand makes cmd run a node, and returns it. Its arguments, if any, are [NODE] ADDRESS: the member to
// replace, and a member through which to join.
func (a *app) nodeCommand(cmd *cobra.Command) *cobra.Command {
	cfg := node.DefaultConfig()
	f := serverFlags{log: newLogFlags(cmd)}
	flags := cmd.Flags()
	flags.StringVar(&cfg.Cluster.NodeID, "id", "", "this node's id, unique in its cluster")
	flags.StringVar(&cfg.Cluster.DataDir, "data-dir", "", "directory for this node's Raft log and snapshots")
	flags.StringSliceVar(&f.peers, "peers", nil, "id and Raft address of every node, ID=host:port,…; required to start a new cluster")
	flags.StringVar(&cfg.Listen, "listen", defaultNode, "address to serve gRPC on, for clients and participants")
	flags.StringVar(&f.raft, "raft-listen", "", "address to serve Raft on, for the other nodes (default: this node's address in --peers)")
	flags.StringVar(&cfg.HTTPListen, "http-listen", "127.0.0.1:7201", "address to serve the HTTP API, metrics and health checks on")
	flags.StringVar(&cfg.Advertise, "advertise", "", "gRPC address that clients and other nodes use to reach this node (default: --listen)")
	flags.StringVar(&cfg.HTTPAdvertise, "http-advertise", "", "HTTP address that clients use to reach this node (default: --http-listen)")
	a.tls.addTo(cmd)
	flags.BoolVar(&cfg.Profiling, "pprof", false, "serve Go's profiles under /debug/pprof on --http-listen")
	flags.StringVar(&f.otlp, "otlp-endpoint", "", "URL of an OpenTelemetry collector that receives spans over OTLP/HTTP (default: no tracing)")
	secret(flags, "otlp-endpoint", withPassword)
	flags.BoolVar(&f.wan, "wan", false, "use longer Raft timeouts, for nodes connected by a wide-area network")
	limitFlags(cmd, &cfg)
	snapshotFlags(cmd, &cfg.Cluster)
	cmd.PreRunE = func(*cobra.Command, []string) error {
		log, err := f.log.logger(a.stderr)
		if err != nil {
			return err
		}
		cfg.Logger, cfg.Cluster.Logger = log.Named("node"), log.Named("cluster")
		if err := f.complete(&cfg); err != nil {
			return err
		}
		return serverError(cmp.Or(cfg.Validate(), otlp.Check(f.otlp)))
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		stopTracing, err := otlp.Start(cmd.Context(), f.otlp, cfg.Cluster.NodeID, cfg.Logger)
		if err != nil {
			return serverError(err)
		}
		defer stopTracing()
		if cfg.Credentials, err = a.nodeCredentials(cmd.Context(), cfg); err != nil {
			return serverError(err)
		}
		return a.runNode(cmd, cfg, f.raft, args)
	}
	return cmd
}

// runNode runs a node. If the node needs to be replaced, the error ends in the command for that.
func (a *app) runNode(cmd *cobra.Command, cfg node.Config, raft string, args []string) error {
	member := ""
	if len(args) > 0 {
		member = args[len(args)-1]
		if err := rpc.CheckAddress("ADDRESS", member); err != nil {
			return &usageError{err}
		}
	}
	if len(args) > 1 {
		cfg.Replaces = args[0]
	}
	cfg.Cluster.Fatal = func(err error) { // err has been logged
		if advice := replaceAdvice(cmd, cfg.Cluster.NodeID, member, err); advice != "" {
			fmt.Fprintln(a.stderr, advice)
		}
		os.Exit(exitError)
	}
	tuneGC()
	err := joinAndRun(cmd.Context(), cfg, raft, member)
	if refused, ok := errors.AsType[*transport.RefusedError](err); ok && errors.Is(err, cluster.ErrMustJoin) {
		member = refused.RPCAddress
		err = joinAndRun(cmd.Context(), cfg, raft, member)
	}
	if advice := replaceAdvice(cmd, cfg.Cluster.NodeID, member, err); advice != "" {
		err = fmt.Errorf("%w\n%s", err, advice)
	}
	return serverError(err)
}

// joinAndRun runs a node that serves Raft on the given address. If member is not empty, the node first joins.
func joinAndRun(ctx context.Context, cfg node.Config, raft, member string) (err error) {
	if member != "" {
		if err := node.Join(ctx, cfg, []string{member}); err != nil {
			return err
		}
	}
	if cfg.Cluster.Listener, err = rpc.Listen("--raft-listen", raft); err != nil {
		return err
	}
	defer func() { _ = cfg.Cluster.Listener.Close() }() // in case node.Run fails before it owns the listener
	return node.Run(ctx, cfg)
}

// nodeCredentials returns the credentials of the node that cfg describes.
func (a *app) nodeCredentials(ctx context.Context, cfg node.Config) (*auth.Credentials, error) {
	peers := []string{cfg.Cluster.RaftAddress()}
	for _, p := range cfg.Cluster.Peers {
		peers = append(peers, p.Address)
	}
	own := []string{cfg.Listen, cfg.Advertise, cfg.HTTPListen, cfg.HTTPAdvertise}
	return a.tls.server(ctx, cfg.Logger, auth.Node.Named(cfg.Cluster.NodeID), own, peers)
}

func limitFlags(cmd *cobra.Command, cfg *node.Config) {
	flags, l := cmd.Flags(), &cfg.Limits
	flags.IntVar(&l.InFlight, "max-in-flight", l.InFlight, "maximum number of unfinished transactions")
	flags.IntVar(&l.InFlightBytes, "max-in-flight-bytes", l.InFlightBytes, "maximum payload of all unfinished transactions, in bytes")
	flags.IntVar(&l.Active, "max-active", l.Active, "maximum number of unfinished transactions, excluding those that wait for an unreachable participant")
	flags.IntVar(&l.ActiveAtOne, "max-active-at-one", l.ActiveAtOne, "maximum number of unfinished transactions per participant, excluding those that wait for an unreachable participant")
	flags.IntVar(&l.Undelivered, "max-undelivered", l.Undelivered, "number of undelivered decisions for a participant at which its new transactions are rejected")
	flags.IntVar(&l.Branches, "max-branches", l.Branches, "maximum number of branches per transaction")
	flags.IntVar(&l.PayloadBytes, "max-payload-bytes", l.PayloadBytes, "maximum payload of a branch, in bytes")
	flags.IntVar(&l.TransactionBytes, "max-transaction-bytes", l.TransactionBytes, "maximum total payload of a transaction, in bytes")
	flags.DurationVar(&cfg.Retention.Age, "retention", cfg.Retention.Age, "how long the id of a finished transaction is recognized, so that a repeated submit does not run again")
	flags.IntVar(&cfg.Retention.Count, "retention-count", cfg.Retention.Count, "maximum number of finished transactions to retain with full details")
	flags.IntVar(&cfg.Retention.Outcomes, "retention-outcomes", cfg.Retention.Outcomes, "maximum number of finished transactions to retain beyond --retention-count, as id and outcome only (38 bytes each)")
	flags.DurationVar(&cfg.AlertAfter, "alert-after", cfg.AlertAfter, "how long a problem, such as an undelivered decision, must last to raise an alert")
	flags.StringVar(&cfg.AlertWebhook, "alert-webhook", "", webhookUsage)
	secret(flags, "alert-webhook", withPassword)
	flags.DurationVar(&cfg.AlertRepeat, "alert-repeat", cfg.AlertRepeat, repeatUsage)
	flags.Float64Var(&cfg.DiskReserve, "disk-reserve", cfg.DiskReserve, "reject new transactions when less than this fraction of the disk is free")
}

// snapshotFlags adds hidden flags with which tests trigger snapshots early.
func snapshotFlags(cmd *cobra.Command, cfg *cluster.Config) {
	flags := cmd.Flags()
	flags.Uint64Var(&cfg.SnapshotThreshold, "snapshot-threshold", cfg.SnapshotThreshold, "number of new log entries that triggers a snapshot")
	flags.DurationVar(&cfg.SnapshotInterval, "snapshot-interval", cfg.SnapshotInterval, "how often to check whether a snapshot is due")
	flags.Uint64Var(&cfg.TrailingLogs, "trailing-logs", cfg.TrailingLogs, "number of log entries to keep when compacting the log after a snapshot")
	hide(flags, "snapshot-threshold", "snapshot-interval", "trailing-logs")
}

// complete checks the required flags and fills in cfg.
func (f *serverFlags) complete(cfg *node.Config) error {
	if f.wan {
		cfg.Cluster.WideArea()
	}
	switch {
	case cfg.Cluster.NodeID == "":
		return usageErrorf("--id: specify this node's id")
	case cfg.Cluster.DataDir == "":
		return usageErrorf("--data-dir: specify this node's data directory")
	case len(f.peers) == 0 && f.raft == "":
		return usageErrorf("--peers: list every node of a new cluster, ID=host:port,…; a node of an existing cluster needs only --raft-listen")
	case len(f.peers) == 0:
		return f.advertiseRaft(cfg)
	}
	peers, err := parsePeers(f.peers)
	if err != nil {
		return err
	}
	cfg.Cluster.Peers = peers
	own := slices.IndexFunc(peers, func(p cluster.Peer) bool { return p.ID == cfg.Cluster.NodeID })
	if own < 0 {
		return usageErrorf("--peers: must name this node, %s=host:port", cfg.Cluster.NodeID)
	}
	if f.raft == "" {
		f.raft = peers[own].Address
	}
	return nil
}

// advertiseRaft sets the Raft address of a node without --peers: --raft-listen, with the gRPC host in place of
// a wildcard.
func (f *serverFlags) advertiseRaft(cfg *node.Config) error {
	wildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }
	host, port, err := net.SplitHostPort(f.raft)
	if wildcard(host) {
		host, _, _ = net.SplitHostPort(cmp.Or(cfg.Advertise, cfg.Listen))
	}
	if err != nil || wildcard(host) || port == "0" {
		return usageErrorf("--raft-listen: a host:port that the other nodes can reach, or 0.0.0.0:port together with --advertise, got %q", f.raft)
	}
	cfg.Cluster.Address = net.JoinHostPort(host, port)
	return nil
}

// parsePeers parses entries of the form ID=host:port.
func parsePeers(list []string) ([]cluster.Peer, error) {
	var peers []cluster.Peer
	for _, text := range list {
		id, address, found := strings.Cut(strings.TrimSpace(text), "=")
		if !found || id == "" {
			return nil, usageErrorf("--peers: each must be ID=host:port, got %q", text)
		}
		if err := rpc.CheckAddress("--peers", address); err != nil {
			return nil, &usageError{err}
		}
		peers = append(peers, cluster.Peer{ID: id, Address: address})
	}
	return peers, nil
}

// serverError wraps an error of node.Run. An invalid Config field becomes a usage error.
func serverError(err error) error {
	if fe, ok := errors.AsType[*fsm.FieldError](err); ok {
		return usageErrorf("server: %w", fe)
	}
	if err != nil {
		return fmt.Errorf("server: %w", err)
	}
	return nil
}
