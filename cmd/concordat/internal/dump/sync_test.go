package dump

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/syncs"
)

// idleCluster grants every pause.
type idleCluster struct{ pb.ClusterClient }

func (idleCluster) Pause(context.Context, *pb.PauseRequest, ...grpc.CallOption) (*pb.PauseResponse, error) {
	return &pb.PauseResponse{}, nil
}

func (idleCluster) Resume(context.Context, *pb.ResumeRequest, ...grpc.CallOption) (*pb.ResumeResponse, error) {
	return &pb.ResumeResponse{}, nil
}

func TestDirectoryIsSynced(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		return func() error {
			_, err := Write(t.Context(), filepath.Join(dir, "dump"), Options{Cluster: idleCluster{}, Progress: t.Logf})
			return err
		}
	}, "dump.partial-*/"+ManifestFile+".tmp", "dump.partial-*: "+ManifestFile, ".: dump")
}

func TestFileIsSynced(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		output, err := os.Create(filepath.Join(dir, "bank.sql"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = output.Close() })
		return (&job{output: output}).describe
	}, "bank.sql")
}
