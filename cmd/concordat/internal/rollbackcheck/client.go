package rollbackcheck

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Options describe a check.
type Options struct {
	Request *pb.CheckRollbackRequest
	// Command exercises the application, and returns an exit status. Its context ends if the check fails meanwhile,
	// because further requests would commit.
	Command func(context.Context) (status int, err error)
	// Progress receives a line about once a second while tables are being read.
	Progress func(line string)
}

// Run runs a check. It returns an error if the check could not be completed, but not if it has found a change.
func Run(ctx context.Context, dev pb.DevClient, options Options) (*pb.RollbackCheck, error) {
	// After an interrupt the stream stays open until the command has ended, so that its last requests roll back too.
	streaming, closeStream := context.WithCancel(context.WithoutCancel(ctx))
	defer closeStream()
	keepOpen := context.AfterFunc(ctx, closeStream)

	stream, err := dev.CheckRollback(streaming)
	if err == nil {
		_ = stream.Send(options.Request) // Recv returns the error
		_, err = receive(stream, options.Progress)
	}
	if err != nil {
		return nil, describe(err)
	}
	keepOpen()

	var result *pb.RollbackCheck
	var status int
	group, running := errgroup.WithContext(ctx)
	group.Go(func() (err error) {
		defer func() { context.AfterFunc(running, closeStream) }() // once the command has ended, an interrupt closes it again
		if status, err = options.Command(running); err != nil {
			return fmt.Errorf("the command was not started: %w", err)
		}
		if running.Err() != nil {
			return nil // a command that was cut short must not get a result
		}
		return stream.CloseSend()
	})
	group.Go(func() error {
		event, err := receive(stream, options.Progress)
		result = event.GetResult()
		return describe(err)
	})
	if err := group.Wait(); err != nil {
		return nil, err
	}

	result.CommandStatus = uint32(status)
	return result, nil
}

// receive returns the next event other than progress.
func receive(stream pb.Dev_CheckRollbackClient, progress func(string)) (*pb.CheckRollbackEvent, error) {
	for {
		event, err := stream.Recv()
		if err != nil || event.GetReady() || event.GetResult() != nil {
			return event, err
		}
		progress(event.GetProgress())
	}
}

// describe rephrases a stream error for the user. It returns nil for nil.
func describe(err error) error {
	if err == nil {
		return nil
	}
	switch e := rpc.FromError(err); e.Reason {
	case rpc.ReasonUnimplemented:
		return errors.New("this node was not started by 'concordat dev', so it cannot be made to roll back every transaction: start 'concordat dev', and load the variables that it prints")
	case rpc.ReasonCancelled:
		return errors.New("interrupted; commits resume")
	case rpc.ReasonConflictingState:
		return errors.New(e.Message)
	case rpc.ReasonConnectionLost:
		return fmt.Errorf("no result, because 'concordat dev' has stopped or this check was suspended; run it again: %w", e)
	default:
		return e
	}
}
