package failpoint

import (
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

const root = "../../.."

func TestPoints(t *testing.T) {
	seen := map[string]bool{}
	for _, p := range Points() {
		if p.Meaning == "" || p.Holds == "" || len(p.Roles) == 0 || seen[p.Name] {
			t.Errorf("%s is a duplicate or lacks Meaning, Holds or Roles", p.Name)
		}
		seen[p.Name] = true
	}
}

// Every gRPC method must either have points or be exempt.
func TestEveryMethodHasPoints(t *testing.T) {
	with := map[string]bool{}
	without := map[string]bool{}
	for _, c := range Calls {
		with[c.Method] = true
	}
	for _, e := range Exempt {
		without[e.Method] = e.Reason != ""
	}
	delete(with, "") // Raft's messages have no method
	listed := len(with) + len(without)
	for _, file := range []protoreflect.FileDescriptor{
		pb.File_concordat_v1_coordinator_proto, pb.File_concordat_v1_participant_proto, pb.File_concordat_v1_kv_proto,
		pb.File_concordat_v1_membership_proto, pb.File_concordat_v1_access_proto, pb.File_concordat_v1_backup_proto,
		pb.File_concordat_v1_inspection_proto,
	} {
		for i := range file.Services().Len() {
			s := file.Services().Get(i)
			for j := range s.Methods().Len() {
				name := "/" + string(s.FullName()) + "/" + string(s.Methods().Get(j).Name())
				if with[name] == without[name] {
					t.Errorf("%s: has points: %v; is exempt: %v", name, with[name], without[name])
				}
				listed--
			}
		}
	}
	if listed != 0 {
		t.Errorf("%d of the methods with points or exemptions do not exist", listed)
	}
}

// Every edit must still match the product's source. test/crash checks that the result compiles.
func TestEditsApply(t *testing.T) {
	if _, err := overlay.Write(root, t.TempDir(), "unused", edits()); err != nil {
		t.Fatal(err)
	}
}
