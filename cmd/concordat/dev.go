package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gofrs/flock"
	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/rollbackcheck"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// devElection replaces Raft's timeouts. The only node has no leader to wait for, and cannot lose its majority.
	devElection = 100 * time.Millisecond
	// devLockTimeout is how long to wait for the data directory. A killed process holds it until its writes complete.
	devLockTimeout = 3 * time.Second
	// devStartTimeout bounds the start, once the databases are open.
	devStartTimeout = time.Minute
)

var devClient = auth.Client.Named("dev")

func newDevCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dev [--postgres NAME=DSN]… [--mysql NAME=DSN]… [--kv NAME]… [-- COMMAND [ARGUMENT...]]",
		Short: "Run a node, the console and agents in one process, for development",
		Long: `Run one node, the web console and the named participants on 127.0.0.1 until Ctrl-C. When all
are ready, print the variables that an application needs, as lines for a shell. TLS and
access control are on; the application is client/dev, which may use all participants.
With these variables, commands such as 'concordat tx list' need no flags. They run as
operator/admin, through CONCORDAT_OPERATOR_CREDENTIALS, which the libraries do not read.

It also prints a link to the console, which works until dev ends. Keep the output to
yourself: it has the signing key, and the link makes any user of this machine an operator.

With COMMAND, such as your tests, dev prints neither. It runs COMMAND with the variables set,
settles the transactions that are still prepared, stops, and exits with COMMAND's status.
By default it then uses free ports and a separate data directory for each set of databases,
so several can run at once on different databases. See docs/guides/testing.md.

The data directory keeps the log, the certificates and the signing key, so a restart
settles what was prepared, and applications keep their variables.

You can change the participants between starts: dev accepts a database that
was recreated, restored or renamed, and removes a participant that is no longer named,
once no transaction waits for it. If the user of a DSN has the rights, dev runs
'concordat database setup' itself. It refuses a database that another cluster uses.

Do not use dev in production: one node is not highly available. Every user of this machine
can read a command line, so put passwords in $PGPASSWORD or ~/.pgpass, and in $MYSQL_PWD.`,
		Example: `  concordat dev --postgres seats=postgres://seats@127.0.0.1/seats --mysql 'payments=pay@tcp(127.0.0.1)/pay'
  concordat dev --kv profiles --data-dir test-data --port 0 -o json
  concordat dev --postgres seats=postgres://127.0.0.1/seats_test -- go test ./...`,
		Args: commandAfterDash,
	}
	cmd.AddCommand(newCheckRollbackCommand(a))

	d, flags := &dev{app: a}, cmd.Flags()
	postgres := flags.StringArray("postgres", nil, "run an agent for a PostgreSQL database, `NAME=DSN` with postgres://USER@HOST:PORT/DATABASE; repeatable")
	mysql := flags.StringArray("mysql", nil, "run an agent for a MariaDB or MySQL database, `NAME=DSN` with USER@tcp(HOST:PORT)/DATABASE; repeatable")
	kv := flags.StringArray("kv", nil, "run an embedded key-value store with this `NAME`; repeatable")
	flags.StringVar(&d.dir, "data-dir", "", "directory for the log, the certificates and the key-value stores (default: .concordat-dev in the home directory; with a command, a subdirectory of it for these databases)")
	flags.Uint16Var(&d.port, "port", 7400, "port of the HTTP API; gRPC and the console use the next two. With 0, the default with a command: those of the last start, or else any free ones")
	flags.BoolVar(&d.allowSQL, "allow-sql", false, "let the agents execute the SQL statements of submitted transactions; interactive transactions do not need this")
	flags.BoolVar(&d.takeOver, "take-over", false, "take over databases whose cluster is gone, such as that of a deleted data directory; this rolls back its prepared branches")
	otlpFlag(flags, &d.otlp)
	setting(flags, "otlp-endpoint")
	level := flags.String("log-level", "warn", "minimum level to log: trace, debug, info, warn or error")
	return a.printing(cmd, func(command []string) (_ *output, err error) {
		a.logFormat = "text"
		if d.log, err = a.logger(*level); err != nil {
			return nil, err
		}
		err = errors.Join(d.add("postgres", *postgres), d.add("mysql", *mysql), d.add("kv", *kv), checkOTLP(d.otlp))
		if err != nil {
			return nil, usageError(err)
		}
		if d.port > 65533 {
			return nil, usageErrorf("--port: 0 to 65533, got %d", d.port)
		}

		if cmd.ArgsLenAtDash() >= 0 {
			if err := checkCommand(command); err != nil {
				return nil, err
			}
			d.command = command
			if !flags.Changed("port") {
				d.port = 0
			}
		}

		err = d.run(cmd.Context())
		switch {
		case d.command == nil && cmd.Context().Err() != nil: // Ctrl-C is the normal end
			return nil, nil
		case err == nil && d.commandStatus != 0:
			return nil, statusError{errReported, d.commandStatus}
		}
		return nil, prefixed("dev", err)
	})
}

// dev is one run of the command dev.
type dev struct {
	*app
	dir, otlp          string
	port               uint16
	allowSQL, takeOver bool
	log                hclog.Logger
	agents             []nodeAgent
	databases          []devdb.Database // of those agents that have one
	command            []string         // the user's program and its arguments, or nil

	certificates  auth.Directory
	operator      *client.Client
	clusterID     string
	awaited       []string // participants that do not run, although transactions wait for them
	commandStatus int
}

// devReady is what dev prints when it is ready.
type devReady struct {
	Env                 map[string]string `json:"env"`                  // The variables of an application: CONCORDAT_HTTP_NODES, CONCORDAT_CREDENTIALS and CONCORDAT_SIGNING_KEYS.
	Console             string            `json:"console"`              // A link that signs a browser in as operator/admin, any number of times, until this process ends.
	Nodes               string            `json:"nodes"`                // The gRPC address, for --nodes or CONCORDAT_NODES.
	OperatorCredentials string            `json:"operator_credentials"` // The file of operator/admin, for --credentials or CONCORDAT_OPERATOR_CREDENTIALS.
	CA                  string            `json:"ca"`                   // The file of the CA's certificate, for clients that have a token.
}

// add adds an agent for each value of the flag. Its errors do not quote a value, which may contain a password.
func (d *dev) add(flag string, values []string) error {
	for _, value := range values {
		name, dsn, _ := strings.Cut(value, "=")
		switch {
		case flag == "kv" && fsm.CheckParticipant("", value) != nil:
			return errors.New("--kv: must be a name of 1 to 64 bytes of [a-z0-9-]")
		case flag != "kv" && (fsm.CheckParticipant("", name) != nil || dsn == ""):
			return fmt.Errorf("--%s: must be NAME=DSN, with a name of 1 to 64 bytes of [a-z0-9-]", flag)
		case d.runs(name):
			return fmt.Errorf("--%s: two participants have the name %s", flag, name)
		}
		if flag == "mysql" {
			dsn = withDefaultPassword(dsn, d.env("MYSQL_PWD")) // PostgreSQL's driver reads its variable itself
		}

		n := nodeAgent{
			name: name, log: d.log.Named(name), postgres: when(flag == "postgres", dsn), mysql: when(flag == "mysql", dsn),
			allowSQL: d.allowSQL, maxBranches: defaultMaxBranches,
		}
		d.agents = append(d.agents, n)

		if flag != "kv" {
			db, err := devdb.Parse(name, n.postgres, n.mysql)
			if err != nil {
				return fmt.Errorf("--%s %s: %w", flag, name, err)
			}
			d.databases = append(d.databases, db)
		}
	}
	return nil
}

func (d *dev) runs(name string) bool {
	return slices.ContainsFunc(d.agents, func(n nodeAgent) bool { return n.name == name })
}

// run runs all parts until ctx is done, the command has ended, or a part fails.
func (d *dev) run(ctx context.Context) error {
	becomeDaemon()
	lock, err := d.lockDirectory(ctx)
	if err != nil {
		return err
	}
	defer lock.Close()
	stopTracing, err := exportSpans(ctx, d.otlp, "dev", d.log)
	if err != nil {
		return err
	}
	defer stopTracing()
	listeners, err := d.listen()
	for _, l := range listeners {
		defer l.Close() // if no server has taken it
	}
	if err != nil {
		return err
	}
	http, grpc, web, raft := listeners[0], listeners[1], listeners[2], listeners[3]
	cfg, err := d.nodeConfig(http, grpc, raft)
	if err != nil {
		return err
	}
	signingKeys, err := d.certificates.SigningKeys()
	if err != nil {
		return err
	}
	creds, err := d.issue(auth.Admin)
	if err != nil {
		return err
	}
	if d.operator, err = client.New([]string{grpc.Addr().String()}, rpc.WithCredentials(creds)); err != nil {
		return err
	}
	defer d.operator.Close()
	cfg.Dev = &rollbackcheck.Server{Cluster: d.operator, Databases: d.databases}

	// The node outlasts an interrupt, because the command may need it to clean up, and may leave branches to settle.
	ctx, interrupt := context.WithCancel(access.WithReason(ctx, "concordat dev"))
	defer interrupt()
	running, stopNode := context.WithCancel(context.WithoutCancel(ctx))
	defer stopNode()
	parts, running := errgroup.WithContext(running)
	context.AfterFunc(running, interrupt)

	parts.Go(func() error { return node.Run(running, cfg) })
	parts.Go(func() error {
		defer stopNode()
		if err := d.setUpCluster(ctx); err != nil {
			return err
		}
		if err := d.startAgents(ctx, cfg.Agents, rpc.NodeEndpoint(cfg.Cluster.NodeID, grpc.Addr().String())); err != nil {
			return err
		}
		cfg.Logger.SetLevel(d.log.GetLevel())

		ready := devReady{
			Env: map[string]string{
				httpNodesVariable:   "https://" + http.Addr().String(),
				auth.Variable:       d.certificates.File(devClient),
				signingKeysVariable: signingKeys,
			},
			Nodes: grpc.Addr().String(), OperatorCredentials: creds.Path(), CA: d.certificates.CAFile(),
		}
		if d.command != nil {
			return d.runCommand(ctx, running, ready)
		}
		return d.serveConsole(ctx, web, ready)
	})
	return parts.Wait()
}

// lockDirectory creates and locks the data directory.
func (d *dev) lockDirectory(ctx context.Context) (_ *flock.Flock, err error) {
	if d.dir == "" {
		d.dir, err = os.UserHomeDir()
		d.dir = filepath.Join(d.dir, ".concordat-dev")
		if d.command != nil {
			d.dir = filepath.Join(d.dir, devdb.DirectoryName(d.databases))
		}
	}
	if err == nil {
		d.dir, err = filepath.Abs(d.dir)
	}
	if err == nil {
		err = os.MkdirAll(d.dir, 0o700)
	}
	if err != nil {
		return nil, fmt.Errorf("--data-dir: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, devLockTimeout)
	defer cancel()
	lock := flock.New(filepath.Join(d.dir, "dev.lock"))
	if _, err = lock.TryLockContext(ctx, 20*time.Millisecond); errors.Is(err, context.DeadlineExceeded) {
		advice := "stop it, or choose another --data-dir and --port"
		if d.command != nil && len(d.databases) > 0 {
			advice = "wait until it has ended, or give this one its own databases and data directory"
		}
		err = fmt.Errorf("another 'concordat dev' runs in %s: %s", d.dir, advice)
	}
	return lock, err
}

// listen opens the ports of HTTP, gRPC and the console, which users see, and any free one for Raft.
func (d *dev) listen() (list []net.Listener, err error) {
	file, ports := filepath.Join(d.dir, "ports"), []uint16{d.port, d.port + 1, d.port + 2}
	if d.port == 0 {
		clear(ports)
		last, _ := os.ReadFile(file) // missing at the first start
		_, _ = fmt.Sscan(string(last), &ports[0], &ports[1], &ports[2])
	}
	for _, port := range append(ports, 0) {
		l, err := d.listenOn(port)
		if err != nil {
			return list, err
		}
		list = append(list, l)
	}
	return list, os.WriteFile(file, fmt.Appendln(nil, portOf(list[0]), portOf(list[1]), portOf(list[2])), 0o600)
}

// listenOn opens port. It takes a free one instead if port is 0, or if it is in use and the user has not chosen it.
func (d *dev) listenOn(port uint16) (net.Listener, error) {
	if port != 0 {
		address := fmt.Sprint("127.0.0.1:", port)
		if d.port != 0 {
			return rpc.Listen("--port", address)
		}
		if l, err := net.Listen("tcp", address); err == nil {
			return l, nil
		}
	}

	// The kernel would choose an ephemeral port, which any outgoing connection can take before the next start.
	free, reservation, err := localcluster.ReservePort()
	if err != nil {
		return nil, err
	}
	defer reservation.Close()
	return rpc.Listen("--port", fmt.Sprint("127.0.0.1:", free))
}

func portOf(l net.Listener) uint16 { return uint16(l.Addr().(*net.TCPAddr).Port) }

func (d *dev) nodeConfig(http, grpc, raft net.Listener) (cfg node.Config, err error) {
	cfg = node.DefaultConfig()
	if cfg.Logger = d.log; d.log.GetLevel() == hclog.Warn {
		// Until dev is ready, the node would warn of a normal start: it has no cluster yet, and its agents do not answer.
		cfg.Logger, _ = d.logger("error")
	}
	cfg.HTTPListener, cfg.RPCListener = http, grpc
	cfg.Agents = &agent.Host{}
	cfg.DiskReserve = 0 // the disk of a workstation is often nearly full
	c := &cfg.Cluster
	c.NodeID, c.DataDir, c.Listener = "dev", filepath.Join(d.dir, "node"), raft
	c.Peers, c.Heartbeat, c.Election = []cluster.Peer{{ID: c.NodeID, Address: raft.Addr().String()}}, devElection, devElection
	c.Logger = cfg.Logger.Named("cluster")
	d.certificates = auth.Directory(filepath.Join(d.dir, "credentials"))
	if err := d.certificates.Create(); err != nil {
		return cfg, err
	}
	cfg.Credentials, err = d.issue(auth.Node.Named(c.NodeID), http.Addr().String())
	return cfg, err
}

// issue returns the credentials of id. It issues them if they are missing or expire soon.
func (d *dev) issue(id auth.Identity, addresses ...string) (*auth.Credentials, error) {
	return auth.FindServer(string(d.certificates), id, addresses, nil)
}

// setUpCluster bootstraps the cluster if it is new, admits devClient, and removes the participants that do not run.
func (d *dev) setUpCluster(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	if _, err := d.operator.Bootstrap(ctx); err != nil && rpc.ReasonOf(err) != rpc.ReasonConflictingState {
		return err
	}
	if _, err := d.issue(devClient); err != nil {
		return err
	}
	all := []string{"*"}
	if _, err := d.operator.SetGrant(ctx, &pb.Grant{Identity: devClient.String(), Participants: all, Read: all, AllIds: true}); err != nil {
		return err
	}
	registered, err := d.operator.ListParticipants(ctx)
	for _, p := range registered {
		switch {
		case err != nil, d.runs(p.GetName()), p.GetState() == fsm.ParticipantRemoved.String():
		case p.GetUnfinished() > 0:
			d.awaited = append(d.awaited, p.GetName())
			d.log.Warn("transactions wait for a participant that does not run: name it again in the command line", "participant", p.GetName(), "transactions", p.GetUnfinished())
		default:
			_, err = d.operator.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: p.GetName()})
		}
	}
	if err != nil {
		return err
	}
	status, err := d.operator.Status(ctx, "")
	d.clusterID = status.GetClusterId()
	return err
}

// startAgents runs the participants inside the node, at its endpoint. It returns once applications can use them.
func (d *dev) startAgents(ctx context.Context, host *agent.Host, endpoint string) error {
	specs := map[string]agent.Spec{}
	checks, checking := errgroup.WithContext(ctx) // at once, so that dev names every server that is not running
	for _, n := range d.agents {
		n.kvDir = filepath.Join(d.dir, "participants", n.name)
		specs[n.name] = devAgent{n}
		checks.Go(func() error { return prefixed("participant "+n.name, d.checkData(checking, n.flags())) })
	}
	if err := checks.Wait(); err != nil {
		return err
	}

	host.Set(specs)
	opening, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	closed := func(a *pb.AgentStatus) bool { return a.GetIncarnation() == "" }
	if localcluster.Poll(opening, func() bool { return !slices.ContainsFunc(host.Status(), closed) }) != nil {
		return fmt.Errorf("not all agents have started: %v", host.Status())
	}

	for _, n := range d.agents {
		if err := d.register(ctx, n.name, endpoint); err != nil {
			return prefixed("participant "+n.name, err)
		}
	}
	return nil
}

// checkData opens the data of a participant once. The node would retry after any error, but a developer wants to see it.
func (d *dev) checkData(ctx context.Context, f *agentFlags) error {
	rm, err := d.openResource(ctx, f)
	if err != nil {
		return err
	}
	return rm.Close()
}

// register does what an operator would: it replaces the endpoint of the last start, and accepts the data as they are.
// It returns when the node reaches the participant and has admitted its database, so that applications can name branches.
func (d *dev) register(ctx context.Context, name, endpoint string) error {
	ctx, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()

	req := &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, AcceptIncarnation: true}
	if _, err := d.operator.AddParticipant(ctx, req); err != nil {
		return err
	}

	return prefixed("the node has not reached it", localcluster.Poll(ctx, func() bool {
		// The database may have restarted, or have been replaced, while the node was stopped. The log does not show that yet.
		p, _ := findParticipant(ctx, d.operator, name)
		if p.GetDatabase() != nil {
			p, _ = acceptInstance(ctx, d.operator, name, "")
		}
		return p.GetReachable()
	}))
}

// serveConsole prints ready with the link to the console, and serves the console until ctx is done.
func (d *dev) serveConsole(ctx context.Context, l net.Listener, ready devReady) error {
	_ = l.Close() // it has reserved the port
	server, err := node.ServeConsole(node.ConsoleConfig{
		Client: d.operator, Port: portOf(l), LastingLink: true, PrintLink: func(link string) { ready.Console = link },
	})
	if err != nil {
		return err
	}
	defer server.Close()
	t := line("export %s=%s", httpNodesVariable, ready.Env[httpNodesVariable]).
		line("export %s=%s", auth.Variable, shellQuote(ready.Env[auth.Variable])).
		line("export %s=%s", signingKeysVariable, shellQuote(ready.Env[signingKeysVariable])).
		line("export %s=%s", nodesVariable, ready.Nodes).
		line("export %s=%s", operatorVariable, shellQuote(ready.OperatorCredentials)).
		line("# Console: %s", ready.Console).
		line("# HTTP: curl -K %s %s/v1/cluster", shellQuote(d.certificates.CurlFile()), ready.Env[httpNodesVariable])
	if d.format == formatJSON {
		d.format = formatLines // a reader cannot wait for the end of the output
	}
	if err := d.print(show(ready, t), nil); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}
