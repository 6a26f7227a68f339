package cli

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newParticipantsCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "participants",
		Short: "Show and change the registry of participants",
		Example: `  concordat participants list
  concordat participants add seats --endpoint 127.0.0.1:7301`,
	}, newParticipantsListCommand(a), newParticipantsAddCommand(a), newParticipantsRemoveCommand(a),
		newParticipantsCensusCommand(a), newParticipantsAcceptInstanceCommand(a), newParticipantsConformCommand(a))
}

func newParticipantsListCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the participants and whether the leader can reach them",
		Long: `List the registered participants. REACHABLE is the result of the leader's last check,
which may be a few seconds old. A failing endpoint is shown with its problem and how
long that has lasted. UNFINISHED counts the unfinished transactions with a branch at the
participant; UNDELIVERED counts the decided ones whose last call to it failed.`,
		Example: `  concordat participants list
  concordat participants list -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		all, err := c.ListParticipants(ctx)
		if err != nil {
			return err
		}
		list := messages(all)
		return printList(out, object{"participants": list}, list, func(w io.Writer) { participantsTable(w, all...) })
	})
}

func newParticipantsAddCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "add NAME --endpoint host:port",
		Short: "Register a participant, or change its endpoints",
		Long: `Register a participant, or change its endpoints. The cluster verifies the identity of
each endpoint, so all must be running and serve the same data. The endpoints replace
the registered ones, unless --join is set.

A participant that restarts with different data (restored or wiped) does not vote until
an operator accepts the data with --accept-incarnation. In that case, omit --endpoint to
keep the registered endpoints.`,
		Example: `  concordat participants add seats --endpoint 127.0.0.1:7301
  concordat participants add payments --endpoint 127.0.0.1:7312 --join
  concordat participants add seats --accept-incarnation`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	endpoints := cmd.Flags().StringSlice("endpoint", nil, "address of the participant, host:port (may be repeated)")
	accept := cmd.Flags().Bool("accept-incarnation", false, "accept the participant's data although it was restored or wiped since it registered")
	join := cmd.Flags().Bool("join", false, "add --endpoint to the registered endpoints instead of replacing them")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if len(*endpoints) == 0 && !*accept {
			return usageErrorf("--endpoint: specify the address of participant %s, host:port", args[0])
		}
		req := &pb.AddParticipantRequest{Name: args[0], Endpoints: *endpoints, AcceptIncarnation: *accept, Join: *join}
		if len(req.GetEndpoints()) == 0 {
			p, err := findParticipant(ctx, c, args[0])
			if err != nil {
				return err
			}
			if req.Endpoints = p.GetEndpoints(); len(req.Endpoints) == 0 {
				return usageErrorf("--endpoint: the restored cluster has no address of participant %s; specify it, host:port", args[0])
			}
		}
		p, err := c.AddParticipant(ctx, req)
		if err != nil {
			return err
		}
		return out.participant(p)
	})
}

// findParticipant returns the registry entry with the given name.
func findParticipant(ctx context.Context, c *client.Client, name string) (*pb.ParticipantInfo, error) {
	all, err := c.ListParticipants(ctx)
	if err != nil {
		return nil, err
	}
	for _, p := range all {
		if p.GetName() == name {
			return p, nil
		}
	}
	return nil, rpc.Errorf(rpc.ReasonParticipantUnknown, "participant %q is not registered; add it with --endpoint host:port", name)
}

func (o *output) participant(p *pb.ParticipantInfo) error {
	return o.print(message{p}, func(w io.Writer) { participantsTable(w, p) })
}

func participantsTable(w io.Writer, list ...*pb.ParticipantInfo) {
	g := newGrid(w, "NAME", "KIND", "STATE", "REACHABLE", "UNFINISHED", "UNDELIVERED", "ENDPOINTS", "INCARNATION")
	for _, p := range list {
		incarnation := p.GetIncarnation()
		if p.GetPendingIncarnation() != "" {
			incarnation += " (restarted with " + p.GetPendingIncarnation() + ")"
		}
		reachable := yesNo(p.GetReachable())
		if p.GetState() == stateRemoved {
			reachable = "-"
		}
		g.row(p.GetName(), dash(p.GetKind()), p.GetState(), reachable,
			strconv.Itoa(int(p.GetUnfinished())), strconv.Itoa(int(p.GetUndelivered())), dash(endpointsText(p)), dash(incarnation))
	}
	g.flush()
}

// endpointsText lists the endpoints, each with the problem that the leader found there.
func endpointsText(p *pb.ParticipantInfo) string {
	list := slices.Clone(p.GetEndpoints())
	if len(list) == 0 {
		return "(none since the restore)"
	}
	for _, e := range p.GetEndpointStates() {
		if i := slices.Index(list, e.GetAddress()); i >= 0 && e.GetProblem() != "" {
			list[i] += " (" + problemText(e) + ")"
		}
	}
	return strings.Join(list, ", ")
}

func problemText(e *pb.EndpointState) string {
	return e.GetProblem() + ", for " + explain.SecondsText(e.GetProblemSeconds())
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func newParticipantsAcceptInstanceCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "accept-instance NAME",
		Short: "Accept a participant's new database instance after a restore or failover",
		Long: `Accept that a participant's database is a different instance, because a backup was
restored or a standby was promoted. The new instance may lack prepared or committed
transactions. Until it is accepted, the participant commits the branches that it finds,
but prepares nothing, rolls nothing back and draws no conclusion from a missing branch.

First check that the database has all prepared and committed transactions ('concordat
participants census NAME'). If it was restored to an earlier point in time, it does not:
restart the participant with --new-incarnation instead.

With --instance, the command fails if the instance has changed again since your check.`,
		Example: `  concordat participants accept-instance payments --reason 'standby promoted'
  concordat participants accept-instance payments --instance 7301934-2`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	instance := cmd.Flags().String("instance", "", "id of the database instance to accept (default: the one that the participant is connected to)")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if *instance == "" {
			d, err := c.DescribeParticipant(ctx, args[0])
			if err != nil {
				return err
			}
			*instance = d.GetInstance()
		}
		resp, err := c.AcceptInstance(ctx, args[0], &pb.AcceptInstanceRequest{Instance: *instance})
		if err != nil {
			return err
		}
		return out.print(message{resp}, func(w io.Writer) {
			g := newGrid(w, "PARTICIPANT", "INSTANCE", "FORMER")
			g.row(args[0], resp.GetInstance(), dash(resp.GetFormer()))
			g.flush()
		})
	})
}

// Participant states in the registry.
const (
	stateDraining = "draining"
	stateRemoved  = "removed"
)

const (
	drainPollInterval = 300 * time.Millisecond
	drainShown        = 5 // unfinished transactions to list during a drain
)

// removal holds the state of 'participants remove'.
type removal struct {
	req  *pb.RemoveParticipantRequest
	yes  bool
	wait time.Duration
}

func newParticipantsRemoveCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Drain and remove a participant",
		Long: `Stop sending new transactions to a participant, and remove it once its last branch is
settled. Until then its state is draining, and the command lists its unfinished
transactions. If --wait expires first, the exit status is 4 and the drain continues.

--give-up stops waiting for the participant to acknowledge decisions. Its data may then
disagree with that of other participants, and an operator must acknowledge each affected
transaction. Confirm by typing the participant's name, or with --yes.

--endpoint removes only an address that is no longer used. The participant stays
registered, and its last endpoint cannot be removed.`,
		Example: `  concordat participants remove seats
  concordat participants remove seats --wait 1m
  concordat participants remove seats --give-up --reason 'disk lost' --yes
  concordat participants remove payments --endpoint 127.0.0.1:7312`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	r := &removal{req: &pb.RemoveParticipantRequest{}}
	cmd.Flags().BoolVar(&r.req.GiveUp, "give-up", false, "stop waiting for the participant to acknowledge decisions; its data may become inconsistent")
	cmd.Flags().BoolVar(&r.yes, "yes", false, "skip the confirmation prompt of --give-up")
	cmd.Flags().DurationVar(&r.wait, "wait", 0, "how long to wait for the participant to drain (default: do not wait)")
	cmd.Flags().StringSliceVar(&r.req.Endpoints, "endpoint", nil, "remove only this endpoint, host:port (may be repeated)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		r.req.Name = args[0]
		if err := r.check(a); err != nil {
			return err
		}
		var p *pb.ParticipantInfo
		err := remote.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
			p, err = c.RemoveParticipant(ctx, r.req)
			return err
		})
		if err != nil {
			return err
		}
		return r.drain(cmd.Context(), remote, out, p)
	}
	return cmd
}

// check validates the flags and asks for confirmation if needed.
func (r *removal) check(a *app) error {
	switch {
	case r.wait < 0:
		return usageErrorf("--wait: must be at least 0, got %s", r.wait)
	case len(r.req.GetEndpoints()) > 0 && r.req.GetGiveUp():
		return usageErrorf("--endpoint and --give-up cannot be used together")
	case r.yes && !r.req.GetGiveUp():
		return usageErrorf("--yes: only with --give-up")
	case r.req.GetGiveUp() && !r.yes:
		return r.confirm(a)
	}
	return nil
}

// confirm prompts the user to type the participant's name.
func (r *removal) confirm(a *app) error {
	file, ok := a.stdin.(*os.File)
	if !ok || !term.IsTerminal(int(file.Fd())) {
		return usageErrorf("--yes: required without a terminal to give up the branches of %s; its data may become inconsistent", r.req.GetName())
	}
	fmt.Fprintf(a.stderr, "The cluster will stop waiting for %s to acknowledge decisions. Its data may become\n"+
		"inconsistent. Type the name of the participant to continue: ", r.req.GetName())
	typed, err := bufio.NewReader(file).ReadString('\n')
	if strings.TrimSpace(typed) == r.req.GetName() {
		return nil
	}
	if err != nil && err != io.EOF {
		return fmt.Errorf("read the answer: %w", err)
	}
	return fmt.Errorf("not confirmed: %q is not %q; nothing was changed", printable(strings.TrimSpace(typed)), r.req.GetName())
}

// drain prints the participant's unfinished transactions until it is removed or --wait expires.
func (r *removal) drain(ctx context.Context, remote *clientFlags, out *output, p *pb.ParticipantInfo) error {
	deadline := time.Now().Add(r.wait)
	previous := ""
	for p.GetState() == stateDraining {
		var text string
		err := remote.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if p, err = findParticipant(ctx, c, r.req.GetName()); err == nil {
				text, err = drainStatus(ctx, c, p)
			}
			return err
		})
		if err != nil {
			return err
		}
		if p.GetState() == stateDraining && text != previous {
			previous = text
			fmt.Fprint(out.app.stderr, text)
		}
		if !time.Now().Before(deadline) {
			break
		}
		select {
		case <-time.After(drainPollInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := out.participant(p); err != nil || p.GetState() != stateDraining {
		return err
	}
	fmt.Fprintf(out.app.stderr, "%s gets no new transactions and will be removed when these are settled. Use 'concordat tx explain ID' for details,\n"+
		"'concordat tx retry --participant %s' to retry now, or --give-up if it is permanently lost.\n", r.req.GetName(), r.req.GetName())
	if r.wait > 0 {
		return rpc.Errorf(rpc.ReasonDeadline, "participant %s did not drain within %s", r.req.GetName(), r.wait)
	}
	return nil
}

// drainStatus lists the oldest transactions that block a drain.
func drainStatus(ctx context.Context, c *client.Client, p *pb.ParticipantInfo) (string, error) {
	resp, err := c.List(ctx, &pb.ListRequest{Participant: p.GetName(), Unfinished: true, Order: pb.Order_OLDEST_FIRST, Limit: drainShown})
	left := resp.GetTransactions()
	var b strings.Builder
	fmt.Fprintf(&b, "%s is draining: %d unfinished", printable(p.GetName()), p.GetUnfinished())
	if !p.GetReachable() {
		b.WriteString(", and it does not answer")
	}
	b.WriteString("\n")
	for _, t := range left {
		fmt.Fprintf(&b, "  %s %s\n", printable(t.GetId()), explain.StateName(t.GetState()))
	}
	if more := int(p.GetUnfinished()) - len(left); more > 0 && len(left) > 0 {
		fmt.Fprintf(&b, "  and %d more\n", more)
	}
	return b.String(), err
}

func newParticipantsCensusCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "census [NAME…]",
		Short: "List the participants' open branches and the prepared transactions in their databases",
		Long: `List all prepared transactions in the participants' databases, oldest first, including
those of other programs. A prepared transaction holds locks, counts towards the database's
limit and delays its cleanup. BLOCKS lists the sessions that wait for its locks. OWNER is:

  OURS               this participant; the cluster will settle the branch
  OTHER_PARTICIPANT  another participant of this cluster
  OTHER_CLUSTER      another Concordat cluster
  FOREIGN            another program; Concordat never touches the transaction

A second table lists the open branches of interactive transactions, which hold locks too.
ENDPOINT owns the branch, and IDLE is the time since its last operation.

Without NAME, all participants are queried. Exit status: 1 if a query fails.`,
		Example: `  concordat participants census
  concordat participants census payments -o json`,
		Args: cobra.ArbitraryArgs,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		list, err := explain.CollectCensus(ctx, c, args)
		if err != nil {
			return err
		}
		if err := out.censuses(list); err != nil {
			return err
		}
		failed := slices.IndexFunc(list, func(one explain.Census) bool { return one.Err != nil })
		if failed >= 0 {
			return fmt.Errorf("participant %s: %w", list[failed].Participant, list[failed].Err)
		}
		return nil
	})
}

func (o *output) censuses(list []explain.Census) error {
	var items []object
	for _, one := range list {
		item, err := jsonform.Of(one.Found)
		if err != nil {
			return err
		}
		open, err := jsonform.Of(&pb.ListOpenResponse{Branches: one.Open})
		if err != nil {
			return err
		}
		item["participant"], item["open"] = one.Participant, open["branches"]
		if one.Err != nil {
			item["error"] = errorInfoOf(one.Err)
		}
		items = append(items, item)
	}
	return printList(o, object{"censuses": items}, items, func(w io.Writer) { censusTable(w, list) })
}

func censusTable(w io.Writer, list []explain.Census) {
	g := newGrid(w, "PARTICIPANT", "OWNER", "TRANSACTION", "AGE", "DATABASE", "USER", "BLOCKS", "NAME")
	rows := 0
	for _, one := range list {
		for _, p := range one.Found.GetPrepared() {
			age := "-"
			if p.GetAgeSeconds() >= 0 {
				age = explain.SecondsText(p.GetAgeSeconds())
			}
			g.row(one.Participant, p.GetOwner().String(), dash(p.GetId()), age, dash(p.GetDatabase()), dash(p.GetUser()),
				dash(strings.Join(p.GetBlocks(), ",")), p.GetName())
			rows++
		}
	}
	if rows == 0 {
		fmt.Fprintln(w, "Nothing is prepared.")
	} else {
		g.flush()
	}
	if slices.ContainsFunc(list, func(one explain.Census) bool { return len(one.Open) > 0 }) {
		g = newGrid(w, "PARTICIPANT", "OPEN TRANSACTION", "ENDPOINT", "AGE", "IDLE", "BLOCKS")
		for _, one := range list {
			for _, b := range one.Open {
				g.row(one.Participant, b.GetId(), b.GetOwner(), explain.SecondsText(b.GetAgeSeconds()), explain.SecondsText(b.GetIdleSeconds()), dash(strings.Join(b.GetBlocks(), ",")))
			}
		}
		g.flush()
	}
	for _, one := range list {
		line := strconv.Itoa(len(one.Found.GetPrepared())) + " prepared"
		if n := one.Found.GetCapacity(); n > 0 {
			line += fmt.Sprintf(" of %d slots", n)
		}
		if one.Found == nil {
			line = "no database"
		}
		line += fmt.Sprintf("; %d open", len(one.Open))
		if h := one.Found.GetHorizon(); h != "" {
			line += "; " + h
		}
		if one.Err != nil {
			line = "no answer: " + one.Err.Error()
		}
		fmt.Fprintf(w, "%s: %s\n", printable(one.Participant), printable(line))
	}
}
