package cli

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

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
		Short: "List the participants and whether the leader reaches them",
		Long: `List the registry, as the leader has it. REACHABLE says whether the participant
answered the leader's last check, which may be a few seconds old. An endpoint that does
not answer is followed by the problem and how long it has lasted. UNFINISHED counts the
unfinished transactions with a branch there; UNDELIVERED the ones that are decided and
whose last call to the participant failed.`,
		Example: `  concordat participants list
  concordat participants list -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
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
		Long: `Register a participant, or change its endpoints. Every endpoint is asked who it is
first, so it must be running; all endpoints of one name serve the same data. They
take the place of those that were registered; with --join they are added to them.

A participant that comes back with other data than the registered ones (restored,
wiped) votes only after an operator has accepted them with --accept-incarnation;
without --endpoint its registered endpoints stay.`,
		Example: `  concordat participants add seats --endpoint 127.0.0.1:7301
  concordat participants add payments --endpoint 127.0.0.1:7312 --join
  concordat participants add seats --accept-incarnation`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	endpoints := cmd.Flags().StringSlice("endpoint", nil, "host:port where it serves (may be repeated)")
	accept := cmd.Flags().Bool("accept-incarnation", false, "accept data of another incarnation than the registered one")
	join := cmd.Flags().Bool("join", false, "add the endpoints to the registered ones, not in their place")
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if len(*endpoints) == 0 && !*accept {
			return usageErrorf("--endpoint: say where participant %s serves, host:port", args[0])
		}
		req := &pb.AddParticipantRequest{Name: args[0], Endpoints: *endpoints, AcceptIncarnation: *accept, Join: *join}
		if len(req.GetEndpoints()) == 0 {
			p, err := registered(ctx, c, args[0])
			if err != nil {
				return err
			}
			req.Endpoints = p.GetEndpoints()
		}
		p, err := c.AddParticipant(ctx, req)
		if err != nil {
			return err
		}
		return out.participant(p)
	})
}

// registered looks one participant up.
func registered(ctx context.Context, c *client.Client, name string) (*pb.ParticipantInfo, error) {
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

// operatorFlag names the person whose word is logged.
func (a *app) operatorFlag(cmd *cobra.Command) *string {
	operator := cmd.Flags().String("operator", a.account(), "who decides this; it is logged (default: the account that runs the command)")
	cmd.Flags().Lookup("operator").DefValue = "" // the help is the same for every account
	return operator
}

// account is the name of the account that runs the command, or its number where $USER is not set.
func (a *app) account() string { return cmp.Or(a.env("USER"), fmt.Sprintf("uid %d", os.Getuid())) }

func (o *output) participant(p *pb.ParticipantInfo) error {
	return o.print(message{p}, func(w io.Writer) { participantsTable(w, p) })
}

func participantsTable(w io.Writer, list ...*pb.ParticipantInfo) {
	g := newGrid(w, "NAME", "KIND", "STATE", "REACHABLE", "UNFINISHED", "UNDELIVERED", "ENDPOINTS", "INCARNATION")
	for _, p := range list {
		incarnation := p.GetIncarnation()
		if p.GetPendingIncarnation() != "" {
			incarnation += " (came back with " + p.GetPendingIncarnation() + ")"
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
	for _, e := range p.GetEndpointStates() {
		if i := slices.Index(list, e.GetAddress()); i >= 0 && e.GetProblem() != "" {
			list[i] += " (" + problemText(e) + ")"
		}
	}
	return strings.Join(list, ", ")
}

func problemText(e *pb.EndpointState) string {
	return e.GetProblem() + ", for " + secondsText(e.GetProblemSeconds())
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
		Short: "Accept that a participant's database is another instance than before",
		Long: `Accept that the database under a participant is another instance than before: it
was restored from a backup, or a standby was promoted. Until then known decisions are
delivered and proven there, but nothing is rolled back and nothing that is absent is
believed, since what is missing may have been promised.

See first that the database has everything that was committed and prepared ('concordat
participants census NAME'). A database restored to an earlier moment has not: give
its data a new incarnation instead.

--instance says which instance is meant, so that one that changes meanwhile is not
accepted; without it the present one is.`,
		Example: `  concordat participants accept-instance payments --operator ann
  concordat participants accept-instance payments --instance 7301934-2 --operator ann`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	instance := cmd.Flags().String("instance", "", "the instance that is accepted (default: the present one)")
	operator := a.operatorFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if *operator == "" {
			return usageErrorf("--operator: say who decides this")
		}
		if *instance == "" {
			d, err := c.DescribeParticipant(ctx, args[0])
			if err != nil {
				return err
			}
			*instance = d.GetInstance()
		}
		resp, err := c.AcceptInstance(ctx, args[0], &pb.AcceptInstanceRequest{Instance: *instance, Operator: *operator})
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

// States of a participant, as the registry names them.
const (
	stateDraining = "draining"
	stateRemoved  = "removed"
)

const (
	// drainLook is how often a drain is looked at.
	drainLook = 300 * time.Millisecond
	// drainShown is how many of the transactions in the way are named.
	drainShown = 5
)

// removal is one participants remove.
type removal struct {
	req  *pb.RemoveParticipantRequest
	yes  bool
	wait time.Duration
}

func newParticipantsRemoveCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Drain and remove a participant",
		Long: `Close a participant to new transactions. It is removed when its last branch is
settled; until then its state is draining, and what is left is named. --wait stays
until it is removed and shows what is left meanwhile; if that takes longer, the
exit status is 4 and the drain goes on.

--give-up stops waiting for the decided branches that it has not acknowledged:
its data may then disagree with the others', and each transaction needs an
operator. So the name must be typed once more, or --yes given where there is no
terminal, and --operator says who decides it.

--endpoint removes only an address at which nothing serves the participant any more.
The participant stays registered, and so does its last endpoint.`,
		Example: `  concordat participants remove seats
  concordat participants remove seats --wait 1m
  concordat participants remove seats --give-up --operator ann --yes
  concordat participants remove payments --endpoint 127.0.0.1:7312`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	r := &removal{req: &pb.RemoveParticipantRequest{}}
	cmd.Flags().BoolVar(&r.req.GiveUp, "give-up", false, "no longer wait for its unacknowledged branches")
	cmd.Flags().BoolVar(&r.yes, "yes", false, "with --give-up: do not ask")
	cmd.Flags().DurationVar(&r.wait, "wait", 0, "how long to wait until it is removed (default: do not wait)")
	cmd.Flags().StringSliceVar(&r.req.Endpoints, "endpoint", nil, "remove only this endpoint, host:port (may be repeated)")
	operator := a.operatorFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		r.req.Name, r.req.Operator = args[0], *operator
		if err := r.check(a); err != nil {
			return err
		}
		var p *pb.ParticipantInfo
		err := remote.with(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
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

// check refuses what makes no sense and asks where an answer is needed.
func (r *removal) check(a *app) error {
	switch {
	case r.wait < 0:
		return usageErrorf("--wait: must be at least 0, got %s", r.wait)
	case len(r.req.GetEndpoints()) > 0 && r.req.GetGiveUp():
		return usageErrorf("--endpoint: branches are given up for the whole participant, not for an endpoint")
	case r.yes && !r.req.GetGiveUp():
		return usageErrorf("--yes: nothing is asked without --give-up")
	case r.req.GetGiveUp() && r.req.GetOperator() == "":
		return usageErrorf("--operator: say who gives up the branches of %s; it is logged", r.req.GetName())
	case r.req.GetGiveUp() && !r.yes:
		return r.confirm(a)
	}
	return nil
}

// confirm asks for the name to be typed.
func (r *removal) confirm(a *app) error {
	file, ok := a.stdin.(*os.File)
	if !ok || !term.IsTerminal(int(file.Fd())) {
		return usageErrorf("--yes: confirm that the branches of %s are given up; its data may then disagree with the others'", r.req.GetName())
	}
	fmt.Fprintf(a.stderr, "Branches of %s that are decided and not acknowledged will be given up: its data may then\n"+
		"disagree with the others'. Type the name of the participant to go on: ", r.req.GetName())
	typed, err := bufio.NewReader(file).ReadString('\n')
	if strings.TrimSpace(typed) == r.req.GetName() {
		return nil
	}
	if err != nil && err != io.EOF {
		return fmt.Errorf("read the answer: %w", err)
	}
	return fmt.Errorf("not confirmed: %q is not %q; nothing was changed", printable(strings.TrimSpace(typed)), r.req.GetName())
}

// drain shows what is left, and waits for it if that was asked for.
func (r *removal) drain(ctx context.Context, remote *clientFlags, out *output, p *pb.ParticipantInfo) error {
	deadline := time.Now().Add(r.wait)
	said := ""
	for p.GetState() == stateDraining {
		var text string
		err := remote.with(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if p, err = registered(ctx, c, r.req.GetName()); err == nil {
				text, err = leftText(ctx, c, p)
			}
			return err
		})
		if err != nil {
			return err
		}
		if p.GetState() == stateDraining && text != said {
			said = text
			fmt.Fprint(out.app.stderr, text)
		}
		if !time.Now().Before(deadline) {
			break
		}
		select {
		case <-time.After(drainLook):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := out.participant(p); err != nil || p.GetState() != stateDraining {
		return err
	}
	fmt.Fprintf(out.app.stderr, "%s takes no new transactions and is removed when these are settled. 'concordat tx explain ID' says what each\n"+
		"waits for; 'concordat tx retry --participant %s' calls it now; if it is gone for good, --give-up stops waiting for them.\n", r.req.GetName(), r.req.GetName())
	if r.wait > 0 {
		return rpc.Errorf(rpc.ReasonDeadline, "participant %s is not drained within %s", r.req.GetName(), r.wait)
	}
	return nil
}

// leftText names the first of the transactions that a drain waits for.
func leftText(ctx context.Context, c *client.Client, p *pb.ParticipantInfo) (string, error) {
	resp, err := c.List(ctx, &pb.ListRequest{Participant: p.GetName(), Unfinished: true, Order: pb.Order_OLDEST_FIRST, Limit: drainShown})
	left := resp.GetTransactions()
	var b strings.Builder
	fmt.Fprintf(&b, "%s is draining: %d unfinished", printable(p.GetName()), p.GetUnfinished())
	if !p.GetReachable() {
		b.WriteString(", and it does not answer")
	}
	b.WriteString("\n")
	for _, t := range left {
		fmt.Fprintf(&b, "  %s %s\n", printable(t.GetId()), stateName(t.GetState()))
	}
	if more := int(p.GetUnfinished()) - len(left); more > 0 && len(left) > 0 {
		fmt.Fprintf(&b, "  and %d more\n", more)
	}
	return b.String(), err
}

// census is what the database under one participant holds prepared.
type census struct {
	Participant string
	Found       *pb.CensusResponse
	Err         error
}

func newParticipantsCensusCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "census [NAME…]",
		Short: "List every prepared transaction in the databases of the participants",
		Long: `List every prepared transaction that the databases under the participants hold,
those of other programs too, the oldest first. Each holds locks, counts towards the
database's limit and keeps the database from cleaning up. OURS is a branch of that
participant, which the cluster settles by itself; OTHER_PARTICIPANT one of another
participant of this cluster; OTHER_CLUSTER one of another Concordat cluster; FOREIGN one
of another program, and Concordat never touches it. BLOCKS names the sessions that wait for its locks.

Without NAME every participant whose data are in a database is asked. Exit status:
0 all answered, 1 some did not.`,
		Example: `  concordat participants census
  concordat participants census payments -o json`,
		Args: cobra.ArbitraryArgs,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		list, err := takeCensus(ctx, c, args)
		if err != nil {
			return err
		}
		if err := out.censuses(list); err != nil {
			return err
		}
		failed := slices.IndexFunc(list, func(one census) bool { return one.Err != nil })
		if failed >= 0 {
			return fmt.Errorf("participant %s: %w", list[failed].Participant, list[failed].Err)
		}
		return nil
	})
}

// takeCensus asks the participants that are named, or all with a database.
func takeCensus(ctx context.Context, c *client.Client, names []string) ([]census, error) {
	all := len(names) == 0
	if all {
		registry, err := c.ListParticipants(ctx)
		if err != nil {
			return nil, err
		}
		for _, p := range registry {
			if p.GetState() != stateRemoved {
				names = append(names, p.GetName())
			}
		}
	}
	list := make([]census, len(names))
	eachOf(names, func(i int, name string) {
		try, cancel := context.WithTimeout(ctx, askEach)
		defer cancel()
		list[i].Participant = name
		list[i].Found, list[i].Err = c.Census(try, name)
	})
	return slices.DeleteFunc(list, func(one census) bool { return all && rpc.ReasonOf(one.Err) == rpc.ReasonUnimplemented }), nil
}

// askEach bounds one participant's answer, so that one that is down does not
// keep the others' from being shown.
const askEach = 3 * time.Second

// eachOf calls f with every name at the same time.
func eachOf(names []string, f func(i int, name string)) {
	var calls sync.WaitGroup
	for i, name := range names {
		calls.Go(func() { f(i, name) })
	}
	calls.Wait()
}

func (o *output) censuses(list []census) error {
	var items []object
	for _, one := range list {
		item, err := jsonform.Of(one.Found)
		if err != nil {
			return err
		}
		item["participant"] = one.Participant
		if one.Err != nil {
			item["error"] = faultOf(one.Err)
		}
		items = append(items, item)
	}
	return printList(o, object{"censuses": items}, items, func(w io.Writer) { censusTable(w, list) })
}

func censusTable(w io.Writer, list []census) {
	g := newGrid(w, "PARTICIPANT", "OWNER", "TRANSACTION", "AGE", "DATABASE", "USER", "BLOCKS", "NAME")
	rows := 0
	for _, one := range list {
		for _, p := range one.Found.GetPrepared() {
			age := "-"
			if p.GetAgeSeconds() >= 0 {
				age = secondsText(p.GetAgeSeconds())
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
	for _, one := range list {
		line := strconv.Itoa(len(one.Found.GetPrepared())) + " prepared"
		if n := one.Found.GetCapacity(); n > 0 {
			line += fmt.Sprintf(" of %d places", n)
		}
		if h := one.Found.GetHorizon(); h != "" {
			line += "; " + h
		}
		if one.Err != nil {
			line = "no answer: " + one.Err.Error()
		}
		fmt.Fprintf(w, "%s: %s\n", printable(one.Participant), printable(line))
	}
}
