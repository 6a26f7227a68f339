package schema

// This file keeps a database closed while the application's schema changes (M6 of docs/design/drain.md).

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// The problem and the advice for a database that a migration has closed.
const (
	ClosedForMigration   = "the database is closed for a migration"
	ReopenAfterMigration = "if the migration was interrupted, make sure that its tool has exited, and run 'concordat database drain --migration' " +
		"without a command. That waits for any remaining DDL, and reopens the database"
)

// ErrToolRunning is the error of a migration's task that could not stop its tool.
var ErrToolRunning = errors.New("the migration tool may still send DDL, so the database stays closed: " + ReopenAfterMigration)

// Migrator is implemented by the Admin of MariaDB and MySQL.
type Migrator interface {
	// CloseForMigration is like Admin.CloseInstance, but setup does not undo it. The session must hold the drain's lock,
	// which from now on expires only if the Migration goes unused. It returns ErrClosed after Admin.CloseInstance.
	CloseForMigration(ctx context.Context) (Migration, error)
}

// Migration is a database that Migrator.CloseForMigration has closed.
type Migration interface {
	// Check fails if the drain's lock is gone, or if the server is no longer the primary.
	Check(ctx context.Context) error
	// BusySessions describes the sessions that may still be executing the migration. Call it only after the tool has exited.
	BusySessions(ctx context.Context) ([]string, error)
	// Reopen lets branches begin again once the drain's lock is released.
	Reopen(ctx context.Context) error
}

const (
	// responseTime is how long the server may take to respond during a migration. It is generous, because DDL loads the server.
	responseTime = 10 * time.Second
	// deliveryTime lets the last statement of a killed tool reach the server, and appear in its process list.
	deliveryTime = time.Second
)

// migrate closes the database, runs the task, and reopens the database when the server has finished the task's DDL.
// ctx must not be cancelled, because cancelling a query would end the lock's session.
func (d Drain) migrate(ctx context.Context, admin Migrator, drained Drained) error {
	var migration Migration
	err := withinResponseTime(ctx, func(ctx context.Context) (err error) {
		migration, err = admin.CloseForMigration(ctx)
		return err
	})
	switch {
	case errors.Is(err, ErrClosed):
		return err
	case err != nil:
		return fmt.Errorf("the command was not started: %w\nThe database may be closed: repeat this command", err)
	}

	taskErr, err := d.superviseTask(ctx, drained, func() error { return withinResponseTime(ctx, migration.Check) })
	if err == nil && errors.Is(taskErr, ErrToolRunning) {
		return taskErr
	}
	if err == nil {
		time.Sleep(deliveryTime) // even after a success, because a script may ignore that its tool was killed
		err = d.awaitDDL(ctx, migration)
	}
	if err == nil {
		err = withinResponseTime(ctx, migration.Reopen)
	}

	switch {
	case err != nil:
		return errors.Join(taskErr, fmt.Errorf("the drain failed before it could confirm that the migration had finished: %w\n"+
			"A restart or failover reopens the database, so any DDL that ran after one may have lost writes. Otherwise the database stays closed. "+
			"In both cases, run 'concordat database drain --migration' without a command on the current primary, and then check how far the migration got", err))
	case taskErr != nil:
		return fmt.Errorf("%w\nNo DDL is running, and database %s takes branches again", taskErr, drained.Database)
	}
	return nil
}

// awaitDDL returns nil when no session can still be executing the migration.
func (d Drain) awaitDDL(ctx context.Context, migration Migration) error {
	var previous, reported []string
	for {
		var sessions []string
		err := withinResponseTime(ctx, func(ctx context.Context) (err error) {
			sessions, err = migration.BusySessions(ctx)
			return cmp.Or(err, migration.Check(ctx))
		})
		if err != nil || len(sessions) == 0 {
			return err
		}

		// A single poll also finds the applications' short statements, which are not worth reporting.
		isNews := func(session string) bool {
			return slices.Contains(previous, session) && !slices.Contains(reported, session)
		}
		if slices.ContainsFunc(sessions, isNews) {
			d.OnWaitForDDL(sessions)
			reported = sessions
		}
		previous = sessions
		time.Sleep(lockCheckInterval)
	}
}

// withinResponseTime runs a step for at most responseTime.
func withinResponseTime(ctx context.Context, step func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, responseTime)
	defer cancel()
	return step(ctx)
}
