package failover

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/procedure"
)

// The alerts of a failover.
const (
	lostCommits      = "lost_commits"
	ambiguousPrimary = "ambiguous_primary"
)

// try runs a command of the operator, and returns its standard output.
func (s *system) try(args ...string) (string, error) {
	cmd := exec.CommandContext(within(s.t), cluster.Program("concordat"), args...)
	cmd.Env = append(os.Environ(), "CONCORDAT_NODES="+strings.Join(s.Addresses(), ","))
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("concordat %s: %w\n%s%s", strings.Join(args, " "), err, out, exit.Stderr)
	}
	return string(out), err
}

func (s *system) run(args ...string) string {
	s.t.Helper()
	out, err := s.try(args...)
	must(s.t, err)
	return out
}

func (s *system) doctor() (string, error) { return s.try("doctor") }

// wantWorking ends an operator's procedure. A service opens an empty account in bank, and its caller one in books.
func (s *system) wantWorking() {
	s.t.Helper()
	openAccount := func(id int64) error {
		insert := fmt.Sprintf("INSERT INTO account VALUES (%d, 0)", id)
		url := s.startService(s.bank, insert)
		_, err := s.client.Transaction(within(s.t), func(ctx context.Context) error {
			if err := callService(ctx, url); err != nil {
				return err
			}
			_, err := s.books.ExecContext(ctx, insert)
			return err
		}, concordat.WithTimeout(runTimeout), concordat.WithMaxRetries(100))
		return err
	}

	procedure.System{
		Applications: map[string]func(int64) error{"teller": openAccount},
		Table:        "account", Databases: []*sql.DB{s.plain, s.directBooks}, Doctor: s.doctor,
	}.WantWorking(s.t)
}

// accept is the operator's command that lets bank continue.
func (s *system) accept() {
	s.t.Helper()
	s.run("participants", "accept", bank, "--accept-loss", "--reason", "a test")
}

// tryDatabase returns what the leader knows about the servers of bank.
func (s *system) tryDatabase() (*pb.DatabaseInfo, error) {
	list, err := s.Client.ListParticipants(within(s.t))
	for _, p := range list {
		if p.GetName() == bank {
			return p.GetDatabase(), nil
		}
	}
	return nil, errors.Join(errors.New("bank is not listed"), err)
}

func (s *system) database() *pb.DatabaseInfo {
	s.t.Helper()
	return s.awaitDatabase("the leader answers", func(*pb.DatabaseInfo) bool { return true })
}

func (s *system) awaitDatabase(what string, ok func(*pb.DatabaseInfo) bool) (info *pb.DatabaseInfo) {
	s.t.Helper()
	eventually.NoError(s.t, func() (err error) {
		if info, err = s.tryDatabase(); err == nil && !ok(info) {
			alerts, _ := s.Client.ListAlerts(within(s.t)) // only for the message
			return fmt.Errorf("waiting until %s: bank has %v, and the alerts are %v", what, info, alerts)
		}
		return err
	})
	return info
}

// awaitCheck waits until the cluster has checked a new instance.
func (s *system) awaitCheck() *pb.DatabaseInfo {
	s.t.Helper()
	return s.awaitDatabase("a new instance is checked", func(d *pb.DatabaseInfo) bool {
		return d.GetEpoch() > s.epoch && (d.GetAdmitted() || d.GetLostCommits() > 0 || d.GetCannotTell())
	})
}

// alert returns the alert of that name about bank, or nil.
func (s *system) alert(name string) (alert *pb.Alert) {
	s.t.Helper()
	eventually.NoError(s.t, func() error {
		list, err := s.Client.ListAlerts(within(s.t))
		for _, a := range list.GetAlerts() {
			if a.GetName() == name && a.GetParticipant() == bank {
				alert = a
			}
		}
		return err
	})
	return alert
}

// awaitAlert waits for an alert, and checks that doctor shows it and fails.
func (s *system) awaitAlert(name string) (alert *pb.Alert) {
	s.t.Helper()
	eventually.True(s.t, "the alert "+name+" fires", func() bool {
		alert = s.alert(name)
		return alert != nil
	})

	procedure.System{Doctor: s.doctor}.WantDiagnosis(s.t, strings.ReplaceAll(name, "_", "[_ ]"))
	return alert
}

func (s *system) awaitNoFailoverAlert() {
	s.t.Helper()
	for _, name := range []string{lostCommits, ambiguousPrimary} {
		eventually.True(s.t, "there is no alert "+name, func() bool { return s.alert(name) == nil })
	}
}

// awaitNoAlert waits until no alert of any kind fires.
func (s *system) awaitNoAlert() {
	s.t.Helper()
	eventually.NoError(s.t, func() error {
		alerts, err := s.Client.ListAlerts(within(s.t))
		if len(alerts.GetAlerts()) > 0 {
			return fmt.Errorf("alerts fire: %v", alerts)
		}
		return err
	})
}

// lostCommit is an entry of the operator's list.
type lostCommit struct {
	ID          string    `json:"id"`
	Name        string    `json:"name"`
	DecidedAt   time.Time `json:"decided_at"`
	CommittedIn []string  `json:"committed_in"`
}

func (s *system) listLostCommits() []lostCommit {
	s.t.Helper()
	var list struct{ Commits []lostCommit }
	must(s.t, json.Unmarshal([]byte(s.run("participants", "lost-commits", bank, "--output", "json")), &list))
	return list.Commits
}

// wantNoLoss ends a test in which no command was typed: commits continue on a new instance, and nothing is missing.
func (s *system) wantNoLoss() {
	s.t.Helper()
	if d := s.awaitCheck(); !d.GetAdmitted() {
		s.t.Fatalf("nothing was lost, but the cluster waits for an operator: %v\n%v", d, s.listLostCommits())
	}
	s.wantAllTransfers()
	s.reportPause()
	s.wantWorking()
}

// wantAllTransfers ends a test: commits continue, and both the audit and the cluster miss none.
func (s *system) wantAllTransfers() {
	s.t.Helper()
	s.awaitCommits()
	if lost := s.audit(); len(lost) > 0 {
		s.t.Errorf("bank lacks %v", lost)
	}
	if list := s.listLostCommits(); len(list) > 0 {
		s.t.Errorf("the cluster calls these lost: %v", list)
	}
	s.awaitNoFailoverAlert()
}

// wantLoss ends a test: the cluster names the lost commits, and continues only when the operator has accepted them.
func (s *system) wantLoss() {
	s.t.Helper()
	list := s.awaitLoss()
	s.wantRefused()
	s.accept()
	s.wantExactly(list)
}

// wantTheTruth ends a test in which it is a matter of chance whether the replica had everything.
func (s *system) wantTheTruth() {
	s.t.Helper()
	if s.awaitCheck().GetAdmitted() {
		s.wantNoLoss()
	} else {
		s.wantLoss()
	}
}

// wantLossUnlessSynchronous ends a test in which the replica has lagged.
func (s *system) wantLossUnlessSynchronous() {
	s.t.Helper()
	if s.synchronous {
		s.wantNoLoss()
	} else {
		s.wantLoss()
	}
}

// awaitLoss waits until the cluster reports a loss, and returns the list.
func (s *system) awaitLoss() []lostCommit {
	s.t.Helper()
	if d := s.awaitCheck(); d.GetLostCommits() == 0 || d.GetCannotTell() {
		s.t.Fatalf("commits were lost, but the cluster does not name them all: %v", d)
	}

	alert := s.awaitAlert(lostCommits)
	list := s.listLostCommits()
	if len(list) == 0 || int(alert.GetCount()) != len(list) {
		s.t.Fatalf("the list has %d commits, and the alert is %v", len(list), alert)
	}
	for _, name := range []string{interactive, ""} {
		if i := slices.IndexFunc(list, func(c lostCommit) bool { return c.Name == name }); i >= 0 {
			s.wantShownAsLost(list[i].ID)
		}
	}
	return list
}

func (s *system) wantShownAsLost(id string) {
	s.t.Helper()
	var tx struct {
		NeedsOperator bool `json:"needs_operator"`
		Branches      []struct{ Participant, Settled string }
	}
	out := s.run("tx", "get", id, "--output", "json")
	must(s.t, json.Unmarshal([]byte(out), &tx))
	var lostAt []string
	for _, b := range tx.Branches {
		if b.Settled == "LOST" {
			lostAt = append(lostAt, b.Participant)
		}
	}
	if !tx.NeedsOperator || !slices.Equal(lostAt, []string{bank}) {
		s.t.Errorf("tx get does not show that bank has lost its branch:\n%s", out)
	}

	if out := s.run("tx", "explain", id); !strings.Contains(out, "LOST") || strings.Contains(out, "No action is needed") {
		s.t.Errorf("tx explain does not say that a branch is lost:\n%s", out)
	}
}

// wantRefused checks that bank takes no new branch of either kind.
func (s *system) wantRefused() {
	s.t.Helper()
	s.wantConflict(s.bank)
	s.wantFailure(submitted, nil, func(err error) bool { return strings.Contains(err.Error(), lostCommits) })
}

// wantReceiptRefused checks that the cluster refuses an interactive transfer through a pool, as a conflict.
func (s *system) wantReceiptRefused(bankPool *sql.DB) {
	s.t.Helper()
	s.wantFailure(interactive, bankPool, func(err error) bool {
		e, ok := errors.AsType[*concordat.Error](err)
		return ok && e.Reason == "RUN_REFUSED" && errors.Is(err, concordat.ErrConflict)
	})
}

// wantConflict checks that an interactive transfer through a pool fails with a conflict, which an application retries.
func (s *system) wantConflict(bankPool *sql.DB) {
	s.t.Helper()
	s.wantFailure(interactive, bankPool, func(err error) bool { return errors.Is(err, concordat.ErrConflict) })
}

// wantFailure checks that transfers fail. Other errors may precede the expected one, from connections that a failover has
// broken, or on a busy machine.
func (s *system) wantFailure(kind string, bankPool *sql.DB, expected func(error) bool) {
	s.t.Helper()
	eventually.NoError(s.t, func() error {
		r := s.request(kind, bankPool, concordat.WithMaxRetries(0))
		if r.Err == nil {
			s.t.Fatalf("the %v has committed", r)
		}
		if !expected(r.Err) {
			return fmt.Errorf("the %v has failed for another reason", r)
		}
		return nil
	})
}

// wantExactly ends a test after a loss was accepted: commits continue, and the list equals the audit's. It has not
// changed, and stays with its alert until the operator acknowledges it.
func (s *system) wantExactly(list []lostCommit) {
	s.t.Helper()
	s.awaitCommits()
	lost := s.audit()

	for _, list := range [][]lostCommit{list, s.listLostCommits()} {
		var ids []string
		for _, c := range list {
			ids = append(ids, c.ID)
		}
		if slices.Sort(ids); !slices.Equal(ids, sortedKeys(lost)) {
			s.t.Fatalf("the cluster names %d lost commits, and the audit %d:\n%v\n%v", len(ids), len(lost), list, lost)
		}

		for _, c := range list {
			r := lost[c.ID]
			// A request whose outcome is unknown may be decided after its end.
			inTime := !c.DecidedAt.Before(r.Begun.Truncate(time.Millisecond)) && (r.Err != nil || !c.DecidedAt.After(r.Ended))
			named := c.Name == interactive // the libraries send no name with a Submit
			if named != (r.Kind == interactive) || !inTime || !slices.Equal(c.CommittedIn, []string{books}) {
				s.t.Errorf("the %v, from %s to %s, is listed as %+v", r, r.Begun, r.Ended, c)
			}
		}
	}
	if alert := s.alert(lostCommits); int(alert.GetCount()) != len(lost) {
		s.t.Errorf("%d commits are lost, and the alert is %v", len(lost), alert)
	}

	s.run("participants", "lost-commits", bank, "--acknowledge")
	if list := s.listLostCommits(); len(list) > 0 {
		s.t.Errorf("these stay after the acknowledgement: %v", list)
	}
	if len(list) > 0 { // its record may have expired by now
		out, _ := s.try("tx", "explain", list[0].ID)
		if strings.Contains(out, "everywhere") || strings.Contains(out, "No action is needed") || strings.Contains(out, "are inconsistent") {
			s.t.Errorf("tx explain does not say that the loss was acknowledged:\n%s", out)
		}
	}
	s.awaitNoFailoverAlert()
	s.wantWorking()
}
