package schema

// This file drains a database: it creates a window in which the server has no branches (M1 to M5 of docs/design/drain.md).

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Instance is one database on one server, from the server's startup until its shutdown.
type Instance struct {
	Database string
	// Admitted means that the cluster has let branches prepare here. A former primary does not know that it has a successor.
	Admitted bool
	// Closed means that Admin.CloseInstance or Migrator.CloseForMigration has run. Migrating means the latter.
	Closed, Migrating bool
}

// DrainLock is the lock that makes later branches fail with a conflict. It belongs to a session on one server, so it is
// not replicated, and it cannot outlast the process that has taken it.
type DrainLock interface {
	// EarlierBranches describes the branches that began before the lock and have not ended. Once there is none, none can
	// appear. It fails if the lock is gone.
	EarlierBranches(ctx context.Context) ([]string, error)
	// Release ends the drain.
	Release(ctx context.Context) error
}

// ErrLockLost is an error of DrainLock.EarlierBranches.
var ErrLockLost = errors.New("the session that held the drain's lock has ended")

// ErrClosed refuses a drain that would have to reopen a server which may have been replaced (M4).
var ErrClosed = errors.New("an earlier command has closed this server. If another has replaced it, use the DSN of that one. Otherwise repeat " + SetupCommand + " to reopen it")

// DrainHolder identifies the holder of the drain's lock, or a waiter for it. Any user can take that lock. The zero value means that it is free.
type DrainHolder struct {
	Name   string // never has the text of a statement, which may contain a secret
	Remedy string // how to release the lock
}

// Err returns the error of Admin.LockForDrain.
func (h DrainHolder) Err() error {
	return fmt.Errorf("%s holds the drain's lock. If another drain is running, wait until it has ended. Otherwise %s", h.Name, h.Remedy)
}

// Diagnose adds a finding if somebody holds the lock.
func (h DrainHolder) Diagnose(f *sqlbranch.Findings) {
	if h.Name != "" {
		f.Check(false, pb.Finding_BROKEN, "drain", "", h.Name+" holds the drain's lock, so no branch can begin",
			"if 'concordat database drain' is running, wait until it has ended. Otherwise "+h.Remedy)
	}
}

const (
	// drainPollInterval is short, because transactions fail for as long as a drain lasts.
	drainPollInterval = 20 * time.Millisecond
	// lockCheckInterval is how long a task can go on after the lock is lost.
	lockCheckInterval = 200 * time.Millisecond
	// StopTime is how long Drain.Task may take to return once its context has ended.
	StopTime = 2 * time.Second
	// releaseTime bounds DrainLock.Release.
	releaseTime = 3 * time.Second
)

// Drain makes a database refuse later branches, waits for the earlier ones, runs a task, and reopens the database.
type Drain struct {
	// Timeout limits the wait and the task together.
	Timeout time.Duration
	// KeepClosed declares that the task replaces the server. The server is then closed before the task starts, and stays so.
	KeepClosed bool
	// Migration declares that the task runs DDL, which can outlive it (M6). Timeout then limits only the wait for branches.
	// It cannot be combined with KeepClosed.
	Migration bool

	// OnWait is called once if there are earlier branches, with their descriptions.
	OnWait func(branches []string)
	// OnWaitForDDL is called with the sessions that delay the end of a migration, and again if others join them.
	OnWaitForDDL func(sessions []string)
	// Task runs while the server has no branch. With Migration, its context ends only if the database may have reopened,
	// so that it can tell that emergency from an interrupt, which it must handle itself.
	Task func(ctx context.Context, drained Drained) error
}

// Drained names a database and its participants.
type Drained struct {
	Database     string
	Participants []string
}

// Run drains the database of admin. Its error says whether the database takes branches again.
func (d Drain) Run(ctx context.Context, admin Admin) error {
	ctx, cancel := context.WithTimeoutCause(ctx, d.Timeout, fmt.Errorf("the time limit of %s has expired", d.Timeout))
	defer cancel()

	drained, wasClosed, err := d.check(ctx, admin)
	if err != nil {
		return err
	}

	// If this machine dies, the server releases the lock by itself. That must not happen while the task can still run.
	deadline, _ := ctx.Deadline()
	expiry := deadline.Add(StopTime + time.Second)
	lock, err := admin.LockForDrain(ctx, expiry, !d.KeepClosed && !d.Migration)
	if err != nil {
		return err
	}

	err = d.awaitBranches(ctx, admin, lock)
	staysClosed := err == nil && d.KeepClosed
	migrates := err == nil && d.Migration
	switch {
	case migrates:
		err = d.migrate(context.WithoutCancel(ctx), admin.(Migrator), drained)
	case staysClosed:
		err = d.replaceServer(ctx, admin, lock, drained)
	case err == nil:
		err = d.runTask(ctx, lock, drained)
	}

	releasing, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTime)
	defer cancel()
	releaseErr := lock.Release(releasing)

	switch {
	case staysClosed && err != nil:
		return fmt.Errorf("%w\nThis server is not reopened. If no other has replaced it, repeat %s to reopen it", err, SetupCommand)
	case staysClosed: // the task may have ended our sessions, or the server
		return nil
	case migrates: // the error says whether the database is closed, and the lock ends with the session at the latest
		return err
	case wasClosed:
		return fmt.Errorf("%w\nThe database is still closed", err)
	case releaseErr != nil:
		return errors.Join(err, fmt.Errorf("the server has not confirmed the end of the drain (%w). It reopens the database by itself, at %s at the latest",
			releaseErr, expiry.Format(time.TimeOnly)))
	case err != nil:
		return fmt.Errorf("%w\nThe database takes branches again", err)
	}
	return nil
}

// check refuses a drain that would succeed without stopping the branches, or that could not reopen the database.
func (d Drain) check(ctx context.Context, admin Admin) (drained Drained, isClosed bool, _ error) {
	if _, ok := admin.(Migrator); d.Migration && !ok {
		return drained, false, errors.New("PostgreSQL needs no drain for a migration: run the migration tool directly")
	}

	state, err := admin.Inspect(ctx)
	switch {
	case err != nil:
		return drained, false, err
	case state.Version == 0:
		return drained, false, errors.New("the database is not set up, so it has no branches to drain: check the DSN. Before the first setup, no drain is needed")
	case !state.UpToDate:
		return drained, false, errors.New("the routines in this database do not match this program, and may ignore a drain: " +
			"use the release that has set it up, or upgrade them with " + SetupCommand)
	}

	instance, err := admin.ReadInstance(ctx)
	switch {
	case err != nil:
		return drained, false, err
	case !instance.Admitted:
		return drained, false, errors.New("the cluster has not admitted this server, so the branches may run on another one: use the DSN of the primary. " +
			"If it has just restarted or failed over, repeat this command in a few seconds")
	case instance.Migrating && !d.Migration:
		return drained, false, errors.New(ClosedForMigration + ": " + ReopenAfterMigration)
	case instance.Closed && !instance.Migrating && !d.KeepClosed:
		return drained, false, ErrClosed
	}
	return Drained{instance.Database, slices.Sorted(maps.Keys(state.Clusters))}, instance.Closed, nil
}

// awaitBranches returns nil when the earlier branches have ended. It does not wait for prepared ones that no agent is there to settle.
func (d Drain) awaitBranches(ctx context.Context, admin Admin, lock DrainLock) error {
	var remaining []string
	lastUseful := time.Now() // when waiting could last have helped
	for ctx.Err() == nil {
		branches, err := lock.EarlierBranches(ctx)
		if ctx.Err() != nil {
			break
		}
		if err != nil || len(branches) == 0 {
			return err
		}

		if remaining == nil {
			d.OnWait(branches)
		}
		remaining = branches

		if !slices.ContainsFunc(branches, isPrepared) {
			lastUseful = time.Now()
		} else if time.Since(lastUseful) >= pollInterval { // Inspect is too slow for every poll
			// Its failure proves nothing about the agent, and the next poll notices a lost session.
			if state, err := admin.Inspect(ctx); err != nil || state.AgentConnected {
				lastUseful = time.Now()
			} else if time.Since(lastUseful) >= disconnectTime {
				return fmt.Errorf("the database was not drained: no agent is connected to settle its prepared branches. These branches had not ended:\n- %s\n"+
					"Start an agent, then repeat this command", strings.Join(remaining, "\n- "))
			}
		}
		_ = retry.Sleep(ctx, drainPollInterval) // the loop checks ctx
	}

	if remaining == nil {
		return fmt.Errorf("the database was not drained: %w", context.Cause(ctx))
	}
	return fmt.Errorf("the database was not drained: %w. These branches had not ended:\n- %s\n"+
		"A running branch ends within its transaction's timeout, which is at most 60 s, so a longer --timeout outlasts it. "+
		"For a prepared one, see 'concordat tx explain ID' and 'concordat alerts list'",
		context.Cause(ctx), strings.Join(remaining, "\n- "))
}

// runTask runs the task, and ends it if the lock is lost.
func (d Drain) runTask(ctx context.Context, lock DrainLock, drained Drained) error {
	// A cancelled query closes its session, which may be the lock's. So the checks must outlast the task.
	deadline, _ := ctx.Deadline()
	checking, cancel := context.WithDeadline(context.WithoutCancel(ctx), deadline.Add(StopTime))
	defer cancel()

	taskErr, checkErr := d.superviseTask(ctx, drained, func() error {
		if _, err := lock.EarlierBranches(checking); err != nil {
			return fmt.Errorf("the drain could not confirm its lock while the command ran, so branches may have been prepared meanwhile: %w", err)
		}
		return nil
	})
	return cmp.Or(checkErr, taskErr)
}

// superviseTask runs the task, and calls check periodically and after a success. If a check fails, it stops the task.
func (d Drain) superviseTask(ctx context.Context, drained Drained, check func() error) (taskErr, checkErr error) {
	running, endTask := context.WithCancelCause(ctx)
	defer endTask(nil)
	result := make(chan error, 1)
	go func() { result <- d.Task(running, drained) }()

	for {
		select {
		case err := <-result:
			if err != nil {
				return err, nil
			}
			return nil, check()

		case <-time.After(lockCheckInterval):
			if err := check(); err != nil {
				endTask(err)
				return <-result, err
			}
		}
	}
}

// replaceServer closes the server, and then runs the task. The lock would not do: the task may end its session.
func (d Drain) replaceServer(ctx context.Context, admin Admin, lock DrainLock, drained Drained) error {
	if err := admin.CloseInstance(ctx); err != nil {
		return fmt.Errorf("the command was not started, because closing the server may have failed: %w", err)
	}
	if _, err := lock.EarlierBranches(ctx); err != nil {
		return fmt.Errorf("the command was not started, because a branch may have begun before the server was closed: %w", err)
	}
	return d.Task(ctx, drained)
}

// DescribeRunning describes a branch that is not prepared yet, for DrainLock.EarlierBranches.
func DescribeRunning(session uint64, user, client string) string {
	return fmt.Sprintf("running in session %d of %s from %s", session, user, client)
}

// DescribePrepared describes a prepared branch by the id of its transaction.
func DescribePrepared(id string) string { return "prepared for transaction " + id }

func isPrepared(description string) bool { return strings.HasPrefix(description, DescribePrepared("")) }
