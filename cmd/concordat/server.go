package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

func newServerCommand(a *app) *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "server --id ID --data-dir DIR --peers ID=host:port,…",
		Short: "Run one coordinator node",
		Long: `Run one coordinator node. Start the nodes of a new cluster with the same --peers, and run
'concordat cluster bootstrap' once; until then they wait. --id selects this node's entry.
After that, --peers only supplies the nodes' current addresses. To add a node, start it
with an empty data directory and --peers that list itself and a running member; it joins
as a learner, and votes once it has caught up. A cluster of three nodes tolerates the loss
of one. On Ctrl-C or SIGTERM the node transfers its leadership and shuts down gracefully.

All ports use TLS. When all nodes run on this machine, they create their credentials in
the user's configuration directory. For several machines, see 'concordat init'.

` + databasesFileHelp,
		Example: `  concordat server --id n1 --data-dir data/n1 --listen 127.0.0.1:7001 --http-listen 127.0.0.1:7201 \
      --peers n1=127.0.0.1:7101,n2=127.0.0.1:7102,n3=127.0.0.1:7103`,
	})
}

// nodeCommand makes cmd run a node, and returns it. Its arguments, if any, are NODE and ADDRESS: the member to
// replace, and a member through which to join.
func (a *app) nodeCommand(cmd *cobra.Command) *cobra.Command {
	f := &serverFlags{cfg: node.DefaultConfig()}
	cfg := &f.cfg
	a.tlsFlags(cmd)
	a.daemonFlags(cmd, &cfg.AlertWebhook, &cfg.AlertRepeat)
	f.define(cmd.Flags())
	cmd.PreRunE = func(_ *cobra.Command, args []string) error {
		log, err := a.logger(a.logLevel)
		if err == nil && len(args) > 0 {
			err = rpc.CheckAddress("ADDRESS", args[1])
		}
		if err := cmp.Or(err, f.complete()); err != nil {
			return usageError(err)
		}
		cfg.Logger = log.Named("node")
		cfg.Cluster.Logger = log.Named("cluster")
		cfg.Agents = &agent.Host{}
		if err := loadDatabases(cfg.Agents, f.databasesFile, cfg.Logger); err != nil {
			return usageError(err)
		}
		return serverError(cmp.Or(cfg.Validate(), daemon.CheckOTLP(f.otlp)))
	}
	cmd.RunE = func(_ *cobra.Command, args []string) error { return serverError(f.run(a, cmd, args)) }
	return cmd
}

// serverFlags holds the configuration of a node, and the flags that do not map directly to one of its fields.
type serverFlags struct {
	cfg                node.Config
	peers              []string
	listen, http, raft string // --listen, --http-listen and --raft-listen
	databasesFile      string
	otlp               string
	wan                bool
}

// define defines the flags of a node. Each is also a variable and a key of the configuration file; see config.SettingsOf.
// node.DefaultConfig has the defaults, and node.Config.Validate the bounds.
func (f *serverFlags) define(flags *pflag.FlagSet) {
	cfg := &f.cfg
	l := &f.cfg.Limits
	flags.StringVar(&cfg.Cluster.NodeID, "id", "", "this node's id, unique in its cluster")
	flags.StringVar(&cfg.Cluster.DataDir, "data-dir", "", "directory for this node's Raft log and snapshots")
	flags.StringSliceVar(&f.peers, "peers", nil, "id and Raft address of every node, ID=host:port,…; required to start a new cluster")
	flags.StringVar(&f.listen, "listen", defaultNode, "address to serve gRPC on, for clients and participants")
	flags.StringVar(&f.raft, "raft-listen", "", "address to serve Raft on, for the other nodes (default: this node's address in --peers)")
	flags.StringVar(&f.http, "http-listen", "127.0.0.1:7201", "address to serve the HTTP API, metrics and health checks on")
	flags.StringVar(&cfg.Advertise, "advertise", "", "gRPC address that clients and other nodes use to reach this node (default: --listen)")
	flags.StringVar(&cfg.HTTPAdvertise, "http-advertise", "", "HTTP address that clients use to reach this node (default: --http-listen)")
	flags.StringVar(&f.databasesFile, "databases-file", "", databasesFileUsage)
	flags.BoolVar(&cfg.Profiling, "pprof", false, "serve Go's profiles under /debug/pprof on --http-listen")
	otlpFlag(flags, &f.otlp)
	flags.BoolVar(&f.wan, "wan", false, "use longer Raft timeouts, for nodes connected by a wide-area network")

	flags.IntVar(&l.InFlight, "max-in-flight", l.InFlight, "maximum number of unfinished transactions; one identity gets at most 94 % of this and of the other load limits")
	flags.IntVar(&l.InFlightBytes, "max-in-flight-bytes", l.InFlightBytes, "maximum payload of all unfinished transactions, in bytes")
	flags.IntVar(&l.Active, "max-active", l.Active, "maximum number of unfinished transactions, excluding those that wait for an unreachable participant")
	flags.IntVar(&l.ActiveAtOne, "max-active-at-one", l.ActiveAtOne, "maximum number of unfinished transactions per participant, excluding those that wait for an unreachable participant")
	flags.IntVar(&l.Undelivered, "max-undelivered", l.Undelivered, "number of undelivered decisions for a participant at which its new transactions are rejected")
	flags.IntVar(&l.Branches, "max-participants", l.Branches, "maximum number of participants per transaction; each branch counts as one")
	flags.DurationVar(&cfg.Retention.Age, "retention", cfg.Retention.Age, "how long the id of a finished transaction is recognized, so that a repeated submit does not run again")
	flags.IntVar(&cfg.Retention.Count, "retention-count", cfg.Retention.Count, "maximum number of finished transactions to retain with full details")
	flags.IntVar(&cfg.Retention.Outcomes, "retention-outcomes", cfg.Retention.Outcomes, "maximum number of finished transactions to retain beyond --retention-count, as id and outcome only (38 bytes each)")
	flags.DurationVar(&cfg.AlertAfter, "alert-after", cfg.AlertAfter, "how long a problem, such as an undelivered decision, must last to raise an alert")
	flags.Float64Var(&cfg.DiskReserve, "disk-reserve", cfg.DiskReserve, "reject new transactions when less than this fraction of the disk is free")

	// With these flags, tests trigger snapshots early.
	flags.Uint64Var(&cfg.Cluster.SnapshotThreshold, "snapshot-threshold", cfg.Cluster.SnapshotThreshold, "number of new log entries that triggers a snapshot")
	flags.DurationVar(&cfg.Cluster.SnapshotInterval, "snapshot-interval", cfg.Cluster.SnapshotInterval, "how often to check whether a snapshot is due")
	flags.Uint64Var(&cfg.Cluster.TrailingLogs, "trailing-logs", cfg.Cluster.TrailingLogs, "number of log entries to keep when compacting the log after a snapshot")
	hide(flags, "snapshot-threshold", "snapshot-interval", "trailing-logs")
	hide(flags, "max-active", "max-active-at-one", "max-undelivered") // few clusters need these; docs/reference/limits.md describes them
}

// complete checks the required flags and fills in f.cfg.
func (f *serverFlags) complete() error {
	cfg := &f.cfg.Cluster
	if f.wan {
		cfg.WideArea()
	}
	switch {
	case cfg.NodeID == "":
		return errors.New("--id is required: specify this node's id")
	case cfg.DataDir == "":
		return errors.New("--data-dir is required: specify this node's data directory")
	case len(f.peers) == 0 && f.raft == "":
		return errors.New("--peers must list every node of a new cluster as ID=host:port,…; a node of an existing cluster needs only --raft-listen")
	case len(f.peers) == 0:
		return f.advertiseRaft()
	}
	for _, entry := range f.peers {
		id, address, found := strings.Cut(entry, "=")
		if !found || id == "" {
			return fmt.Errorf("--peers: each entry must be ID=host:port, got %q", entry)
		}
		if err := rpc.CheckAddress("--peers", address); err != nil {
			return err
		}
		cfg.Peers = append(cfg.Peers, cluster.Peer{ID: id, Address: address})
	}
	own := slices.IndexFunc(cfg.Peers, func(p cluster.Peer) bool { return p.ID == cfg.NodeID })
	if own < 0 {
		return fmt.Errorf("--peers must include this node, as %s=host:port", cfg.NodeID)
	}
	f.raft = cmp.Or(f.raft, cfg.Peers[own].Address)
	return nil
}

// advertiseRaft sets the Raft address of a node without --peers: --raft-listen, with the gRPC host in place of
// a wildcard.
func (f *serverFlags) advertiseRaft() error {
	wildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }
	host, port, err := net.SplitHostPort(f.raft)
	if wildcard(host) {
		host, _, _ = net.SplitHostPort(cmp.Or(f.cfg.Advertise, f.listen))
	}
	if err != nil || wildcard(host) || port == "0" {
		return fmt.Errorf("--raft-listen must be a host:port that the other nodes can reach, or 0.0.0.0:port together with --advertise, got %q", f.raft)
	}
	f.cfg.Cluster.Address = net.JoinHostPort(host, port)
	return nil
}

// run runs the node. If the node needs to be replaced, the error ends in the command for that.
func (f *serverFlags) run(a *app, cmd *cobra.Command, args []string) (err error) {
	daemon.Init()
	daemon.AbortOnCrash()
	daemon.RelaxTimers()
	ctx := cmd.Context()
	cfg := f.cfg
	member := ""
	if len(args) > 0 {
		cfg.Replaces = args[0]
		member = args[1]
	}
	stopTracing := daemon.ExportSpans(ctx, f.otlp, cfg.Cluster.NodeID, cfg.Logger)
	defer stopTracing()
	own := []string{f.listen, cfg.Advertise, f.http, cfg.HTTPAdvertise}
	peers := []string{cfg.Cluster.RaftAddress()}
	for _, p := range cfg.Cluster.Peers {
		peers = append(peers, p.Address)
	}
	if cfg.Credentials, err = a.serverCredentials(ctx, cfg.Logger, auth.Node.Named(cfg.Cluster.NodeID), own, peers); err != nil {
		return err
	}
	if err := owner.Become(cfg.Cluster.DataDir); err != nil {
		return err
	}
	daemon.OnHangup(ctx, func() {
		if err := loadDatabases(cfg.Agents, f.databasesFile, cfg.Logger); err != nil {
			cfg.Logger.Error("cannot reload the list of databases; keeping the previous one", "error", err)
		}
	})
	cfg.Cluster.Fatal = func(err error) { // err has been logged
		if errors.Is(err, datadir.ErrReplace) {
			fmt.Fprintln(a.stderr, a.replaceAdvice(cmd, cfg.Cluster.NodeID, member, err))
		}
		a.buffered.Flush()
		os.Exit(exitError)
	}
	err = f.joinAndRun(ctx, cfg, member)
	if refused, ok := errors.AsType[*cluster.RefusedError](err); ok && errors.Is(err, cluster.ErrMustJoin) {
		member = refused.RPCAddress
		err = f.joinAndRun(ctx, cfg, member)
	}
	if errors.Is(err, datadir.ErrReplace) {
		return fmt.Errorf("%w\n%s", err, a.replaceAdvice(cmd, cfg.Cluster.NodeID, member, err))
	}
	return err
}

// joinAndRun runs a node. If member is not empty, the node first joins.
func (f *serverFlags) joinAndRun(ctx context.Context, cfg node.Config, member string) error {
	if member != "" {
		// Join changes the cluster and the data directory, so first find out whether the node can start.
		if err := f.withListeners(cfg, node.Config.Validate); err != nil {
			return err
		}
		if err := node.Join(ctx, cfg, []string{member}); err != nil {
			return err
		}
	}
	return f.withListeners(cfg, func(cfg node.Config) error { return node.Run(ctx, cfg) })
}

// withListeners adds the listeners to cfg, calls use and closes them.
func (f *serverFlags) withListeners(cfg node.Config, use func(node.Config) error) (err error) {
	if cfg.Cluster.Listener, err = rpc.Listen("--raft-listen", f.raft); err != nil {
		return err
	}
	defer cfg.Cluster.Listener.Close()
	if cfg.RPCListener, err = rpc.Listen("--listen", f.listen); err != nil {
		return err
	}
	defer cfg.RPCListener.Close()
	if cfg.HTTPListener, err = rpc.Listen("--http-listen", f.http); err != nil {
		return err
	}
	defer cfg.HTTPListener.Close()
	return use(cfg)
}

// serverError wraps an error of node.Run. An invalid Config field becomes a usage error.
func serverError(err error) error {
	if fe, ok := errors.AsType[*fsm.FieldError](err); ok {
		return usageErrorf("server: %w", fe)
	}
	return prefixed("server", err)
}

const databasesFileUsage = "YAML `file` that lists the databases whose agents run inside the node; see 'concordat server --help'"

const databasesFileHelp = `The node runs an agent for each database in --databases-file. Give all nodes the same
file. SIGHUP reloads it. A database that is down does not keep the node from starting.
  seats:
    postgres: postgres://concordat_agent@db1/seats?sslmode=verify-full
    password-file: seats.password
  payments:
    mysql: concordat_agent@tcp(db2)/payments?tls=true
    password-env: PAYMENTS_PASSWORD
An entry may also have allow-sql, max-branches, max-connections and
accept-lost-commits, which mean the same as the flags of
'concordat agent postgres'.`

// loadDatabases gives host the entries of file. After an error, host keeps the agents that it has.
func loadDatabases(host *agent.Host, file string, log hclog.Logger) error {
	specs, err := agentspec.ReadFile(file, log)
	if err == nil {
		host.Set(specs)
	}
	return err
}
