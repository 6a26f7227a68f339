// Package rollbackcheck finds the writes of an application that escape its transactions. It makes every transaction
// roll back while a command exercises the application, and compares the tables with their earlier state at each commit
// request and at the end.
//
// Server runs inside 'concordat dev', which has the databases' credentials, and Run in the process that starts the
// command. A check lasts as long as the stream between them, so commits resume however that process ends.
package rollbackcheck

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/checksum"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dbadmin"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	progressInterval = time.Second
	maxReports       = 1000 // the limit of ListReports
)

// Server implements node.DevService.
type Server struct {
	pb.UnimplementedDevServer
	Cluster   *client.Client // an operator's client of the node that this Server runs in
	Databases []devdb.Database

	running atomic.Pointer[check] // nil unless a check is running
	submits sync.RWMutex          // each Submit shares it until it returns
}

// CheckRollback runs one check.
func (s *Server) CheckRollback(stream pb.Dev_CheckRollbackServer) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}

	c := &check{
		Server: s, stream: stream, ignore: parseIgnores(req.GetIgnore()), wait: req.GetWait().AsDuration(), expected: max(req.GetTransactions(), 1),
		snapshotSlots: semaphore.NewWeighted(maxSnapshots),
	}
	result, err := c.run(stream.Context())
	if err != nil {
		return rpc.Errorf(rpc.ReasonConflictingState, "%v", err)
	}
	return stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Result{Result: result}})
}

// check is one call of CheckRollback.
type check struct {
	*Server
	stream   pb.Dev_CheckRollbackServer
	ignore   ignoreList
	wait     time.Duration
	expected uint32 // the number of transactions

	before        []reading // set before the recorder counts
	recorder      recorder
	snapshotSlots *semaphore.Weighted

	sending      sync.Mutex // guards lastProgress and stream.Send while snapshots are being read
	lastProgress time.Time
}

func (c *check) run(ctx context.Context) (*pb.RollbackCheck, error) {
	err := c.rejectCommits(c)
	if err != nil {
		return nil, err
	}
	defer c.resumeCommits()

	// An earlier commit that reached its database after the first reading would look like an escaped write.
	if err := settle.Submitted(ctx, c.Cluster); err != nil {
		return nil, fmt.Errorf("wait for earlier transactions: %w; see 'concordat tx explain'", err)
	}
	if c.before, err = c.read(ctx); err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(c.before, func(r reading) bool { return len(r.tables) > 0 }) {
		return nil, errors.New("there is no table to check: give 'concordat dev' your databases with --postgres or --mysql, run your migrations, and do not --ignore every table")
	}

	leftovers, err := c.unfinished(ctx)
	if err != nil {
		return nil, err
	}

	c.recorder.setCounting(true)
	if err := c.awaitCommand(); err != nil {
		return nil, err
	}
	if err := c.awaitRollbacks(ctx); err != nil { // their locks may have blocked background work
		return nil, err
	}
	if err := retry.Sleep(ctx, c.wait); err != nil {
		return nil, err
	}
	unfinished, err := c.unfinished(ctx)
	if err != nil {
		return nil, err
	}
	c.recorder.setCounting(false)

	if err := c.awaitRollbacks(ctx); err != nil { // of the background work's transactions
		return nil, err
	}
	after, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	isLeftover := func(run settle.Run) bool {
		return slices.ContainsFunc(leftovers, func(old settle.Run) bool { return old.ID == run.ID })
	}
	result := c.summarize(after, slices.DeleteFunc(unfinished, isLeftover))

	for i, db := range c.Databases {
		if result.Databases[i].BlindSpots, err = findBlindSpots(ctx, db); err != nil {
			return nil, fmt.Errorf("cannot check the database %s: %w", db.Participant, err)
		}
	}
	return result, nil
}

// findBlindSpots returns the findings of 'concordat database check' about writes that no comparison of db's tables shows.
func findBlindSpots(ctx context.Context, db devdb.Database) ([]*pb.Finding, error) {
	ctx, cancel := context.WithTimeout(ctx, schema.CheckTimeout)
	defer cancel()

	admin, err := dbadmin.Connect(ctx, cmp.Or(db.Postgres, db.MySQL))
	if err != nil {
		return nil, err
	}
	defer admin.Close()

	findings := admin.Check(ctx).Findings
	return slices.DeleteFunc(findings, func(f schema.Finding) bool { return !f.HidesEscapes }).Proto(), nil
}

func (c *check) summarize(after []reading, unfinished []settle.Run) *pb.RollbackCheck {
	result := &pb.RollbackCheck{ExpectedTransactions: c.expected, UnusedIgnores: c.ignore.unused()}
	for i := range after {
		result.Databases = append(result.Databases, after[i].summarize())
		result.Changes = append(result.Changes, compare(c.before[i], after[i])...)
	}

	commits, failures := c.recorder.counted()
	for _, commit := range commits {
		addRolledBack(result, commit)
	}
	for _, failure := range failures {
		addFailed(result, failure.GetId(), failure.GetReport().GetName())
	}
	for _, run := range unfinished {
		addFailed(result, run.ID, "")
	}
	result.SharedIds = c.recorder.sharedIDs()

	setVerdict(result)
	return result
}

// unfinished returns the runs that have prepared a branch, but whose callers have sent nothing,
// because they have crashed or are still running. A run that has timed out is returned without its name.
func (c *check) unfinished(ctx context.Context) (runs []settle.Run, _ error) {
	listOnly := func(run settle.Run) bool {
		runs = append(runs, run)
		return false
	}
	if err := settle.Prepared(ctx, c.Cluster, devdb.Participants(c.Databases), listOnly); err != nil {
		return nil, fmt.Errorf("list the prepared branches: %w; see 'concordat doctor'", err)
	}

	// After its timeout, such a transaction has no branch any more.
	reports, err := c.Cluster.ListReports(ctx, &pb.ListReportsRequest{Failed: true, Limit: maxReports})
	if err != nil {
		return nil, fmt.Errorf("list the abandoned transactions: %w", err)
	}
	for _, tx := range reports.GetTransactions() {
		if tx.GetReport().GetFailure() == pb.Report_ABANDONED {
			runs = append(runs, settle.Run{ID: tx.GetId()})
		}
	}
	return slices.DeleteFunc(runs, c.recorder.hasEnded), nil
}

// awaitCommand lets the client run its command, and returns when that has ended.
func (c *check) awaitCommand() error {
	c.sending.Lock()
	err := c.stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Ready{Ready: true}})
	c.sending.Unlock()
	if err != nil {
		return err
	}
	if _, err := c.stream.Recv(); err != io.EOF {
		return cmp.Or(err, errors.New("a check takes only one request"))
	}
	return nil
}

// awaitRollbacks waits until the transactions that have tried to commit are rolled back, and their snapshots are read.
// It ignores later transactions, so that it ends even under load.
func (c *check) awaitRollbacks(ctx context.Context) error {
	commits, _ := c.recorder.counted()
	for _, commit := range commits {
		<-commit.rejected // an earlier Release would look as if the caller had given up
	}

	isRejected := func(run settle.Run) bool { return hasID(commits, run.ID) }
	if err := settle.Prepared(ctx, c.Cluster, devdb.Participants(c.Databases), isRejected); err != nil {
		return fmt.Errorf("wait for the rollbacks: %w; see 'concordat doctor'", err)
	}

	for _, commit := range commits {
		<-commit.compared
	}
	return nil
}

// read returns a reading of each database.
func (c *check) read(ctx context.Context) (readings []reading, err error) {
	for _, db := range c.Databases {
		r := reading{Database: db}
		if r.tables, err = checksum.Read(ctx, db, c.optionsFor(&r)); err != nil {
			return nil, fmt.Errorf("cannot check the database %s: %w", db.Participant, err)
		}
		readings = append(readings, r)
	}
	return readings, nil
}

// optionsFor returns options that list the ignored tables in r, and send the progress to the client.
func (c *check) optionsFor(r *reading) checksum.Options {
	skip := func(t *checksum.Table) bool {
		ignored := c.ignore.match(r.Participant, t)
		if ignored {
			r.ignored = append(r.ignored, t.String())
		}
		return ignored
	}

	started := time.Now()
	progress := func(t *checksum.Table, position, total int) {
		c.sending.Lock()
		defer c.sending.Unlock()
		if min(time.Since(started), time.Since(c.lastProgress)) < progressInterval {
			return
		}

		c.lastProgress = time.Now()
		line := fmt.Sprintf("Reading %s, table %d of %d (%s): %d rows so far", r.Participant, position, total, t, t.Rows)
		_ = c.stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Progress{Progress: line}}) // a broken stream ends the check
	}
	return checksum.Options{Skip: skip, Progress: progress}
}
