package api

import (
	"bufio"
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	backupChunkBytes = 64 << 10
	// catchUpTimeout is how long a follower may lag before the client must take its backup from another node.
	catchUpTimeout = 5 * time.Second
)

// Create streams a backup of this node's state. The snapshot is immutable, so transactions continue meanwhile.
func (s *Server) Create(_ *pb.CreateBackupRequest, stream pb.Backups_CreateServer) error {
	if err := s.checkCluster(stream.Context()); err != nil {
		return err
	}
	if !s.backingUp.TryLock() {
		return rpc.Errorf(rpc.ReasonOverloaded, "node %s is creating another backup; try again later", s.Cluster.NodeID)
	}
	defer s.backingUp.Unlock()
	if err := s.catchUp(stream.Context()); err != nil {
		return err
	}
	w := bufio.NewWriterSize(chunkWriter{stream}, backupChunkBytes)
	if err := backup.Write(w, view(s, (*fsm.Machine).Snapshot), time.Now()); err != nil {
		return err
	}
	return w.Flush()
}

// catchUp waits until this node has applied everything that the leader had applied at the time of the call.
func (s *Server) catchUp(ctx context.Context) error {
	req := &pb.StatusRequest{}
	leader, err := atLeader(ctx, s, pb.Cluster_Status_FullMethodName, req,
		func(*coordinator.Leadership) (*pb.StatusResponse, error) { return s.Status(ctx, req) })
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if !leader.GetReady() || s.Replica.WaitApplied(ctx, leader.GetAppliedIndex()) != nil {
		return rpc.Errorf(rpc.ReasonNotReady, "node %s has not caught up with a leader; try again, or use another node", s.Cluster.NodeID)
	}
	return nil
}

// chunkWriter sends its input as BackupChunks.
type chunkWriter struct{ stream pb.Backups_CreateServer }

func (w chunkWriter) Write(p []byte) (int, error) {
	for chunk := range slices.Chunk(p, backupChunkBytes) {
		if err := w.stream.Send(&pb.BackupChunk{Data: bytes.Clone(chunk)}); err != nil { // gRPC may retain the message
			return 0, err
		}
	}
	return len(p), nil
}
