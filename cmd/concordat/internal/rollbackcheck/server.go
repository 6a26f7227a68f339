// Package rollbackcheck finds the writes of an application that escape its transactions. It makes every transaction
// roll back while a command exercises the application, and compares the tables before and after.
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
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/checksum"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const progressInterval = time.Second

// Server implements node.DevService.
type Server struct {
	pb.UnimplementedDevServer
	Cluster   *client.Client // an operator's client of the node that this Server runs in
	Databases []devdb.Database

	// mu guards recorder. A Submit shares it until it returns, so none is in progress when a check begins.
	mu       sync.RWMutex
	recorder *recorder // nil unless a check is running
}

// CheckRollback runs one check.
func (s *Server) CheckRollback(stream pb.Dev_CheckRollbackServer) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}

	c := &check{Server: s, stream: stream, ignore: parseIgnores(req.GetIgnore()), wait: req.GetWait().AsDuration()}
	result, err := c.run(stream.Context())
	if err != nil {
		return rpc.Errorf(rpc.ReasonConflictingState, "%v", err)
	}
	return stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Result{Result: result}})
}

// check is one call of CheckRollback.
type check struct {
	*Server
	stream pb.Dev_CheckRollbackServer
	ignore ignoreList
	wait   time.Duration
}

func (c *check) run(ctx context.Context) (*pb.RollbackCheck, error) {
	transactions, err := c.rejectCommits()
	if err != nil {
		return nil, err
	}
	defer c.resumeCommits()

	// An earlier commit that reached its database after the first reading would look like an escaped write.
	if err := settle.Submitted(ctx, c.Cluster); err != nil {
		return nil, fmt.Errorf("wait for earlier transactions: %w; see 'concordat tx explain'", err)
	}
	before, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(before, func(r reading) bool { return len(r.tables) > 0 }) {
		return nil, errors.New("there is no table to check: give 'concordat dev' your databases with --postgres or --mysql, run your migrations, and do not --ignore every table")
	}

	// Only the transactions between the two readings count, because the writes of any other could go unnoticed.
	transactions.reset()
	if err := c.awaitCommand(); err != nil {
		return nil, err
	}
	if err := c.awaitQuiet(ctx, transactions); err != nil {
		return nil, err
	}
	result := transactions.summarize(devdb.Participants(c.Databases))

	after, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	for i := range after {
		result.Databases = append(result.Databases, after[i].summarize())
		result.Changes = append(result.Changes, compare(before[i], after[i])...)
	}
	result.UnusedIgnores = c.ignore.unused()
	result.Passed = len(result.RolledBack) > 0 && len(result.Changes) == 0 && len(result.Unchecked) == 0
	return result, nil
}

// awaitCommand lets the client run its command, and returns when that has ended.
func (c *check) awaitCommand() error {
	if err := c.stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Ready{Ready: true}}); err != nil {
		return err
	}
	if _, err := c.stream.Recv(); err != io.EOF {
		return cmp.Or(err, errors.New("a check takes only one request"))
	}
	return nil
}

// awaitQuiet waits for the rollbacks, and then for background work, which may have been blocked by their locks.
func (c *check) awaitQuiet(ctx context.Context, transactions *recorder) error {
	awaitRollbacks := func() error {
		if err := settle.Prepared(ctx, c.Cluster, devdb.Participants(c.Databases), transactions.rejectedSoFar()); err != nil {
			return fmt.Errorf("wait for the rollbacks: %w; see 'concordat doctor'", err)
		}
		return nil
	}

	if err := awaitRollbacks(); err != nil {
		return err
	}
	if err := retry.Sleep(ctx, c.wait); err != nil {
		return err
	}
	return awaitRollbacks() // of the background work's transactions
}

// read returns a reading of each database.
func (c *check) read(ctx context.Context) (readings []reading, err error) {
	lastProgress := time.Now()
	for _, db := range c.Databases {
		r := reading{Database: db}
		skip := func(t *checksum.Table) bool {
			ignored := c.ignore.match(db.Participant, t)
			if ignored {
				r.ignored = append(r.ignored, t.String())
			}
			return ignored
		}
		progress := func(t *checksum.Table, position, total int) {
			if time.Since(lastProgress) < progressInterval {
				return
			}
			lastProgress = time.Now()
			line := fmt.Sprintf("Reading %s, table %d of %d (%s): %d rows so far", db.Participant, position, total, t, t.Rows)
			_ = c.stream.Send(&pb.CheckRollbackEvent{Event: &pb.CheckRollbackEvent_Progress{Progress: line}}) // a broken stream ends ctx
		}

		if r.tables, err = checksum.Read(ctx, db, checksum.Options{Skip: skip, Progress: progress}); err != nil {
			return nil, fmt.Errorf("cannot check the database %s: %w", db.Participant, err)
		}
		readings = append(readings, r)
	}
	return readings, nil
}
