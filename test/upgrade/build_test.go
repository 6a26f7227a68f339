//go:build soak

package upgrade

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

const root = "../.."

// release is a build of concordat.
type release struct {
	binary     string
	maxVersion uint32
}

// buildNextVersion builds this tree with one more cluster version. In it, the leader logs a new command every
// second, and the state counts these commands in a new field of the snapshot. This tree can read neither.
func buildNextVersion(t *testing.T) release {
	file, err := overlay.Write(root, t.TempDir(), "", []overlay.Edit{
		overlay.Replace("fsm/version.go", "const MaxVersion = ", "const MaxVersion = 1 + "),
		overlay.Replace("fsm/machine.go", "type state struct {", "type state struct { ticks uint64"),
		overlay.Before("fsm/machine.go", "switch k := c.GetKind().(type) {", "if c.GetKind() == nil { m.ticks++; return Result{}, nil }"),
		// A real release would add this field, number 15, to state.proto.
		overlay.Before("fsm/snapshot.go", "write(&fsmpb.Item{Kind: &fsmpb.Item_Header{",
			"if s.version >= MaxVersion { header.ProtoReflect().SetUnknown(binary.AppendUvarint([]byte{15 << 3}, s.ticks)) }"),
		overlay.Before("fsm/snapshot.go", "m.policy = policyFrom(h.GetPolicy())",
			"if m.version >= MaxVersion { m.ticks, _ = binary.Uvarint(h.ProtoReflect().GetUnknown()[1:]) }"),
		overlay.Before("node/internal/coordinator/retention/retention.go", "keep := k.Config", fmt.Sprintf(`if k.State.Replica.Version() >= fsm.MaxVersion {
			if _, err := k.State.Replica.Propose(k.State.Ctx, &fsmpb.Command{}); err == nil { k.Log.Info(%q) }
		}`, featureUsed)),
	})
	must(t, err)
	return release{build(t, root, "-overlay", file), fsm.MaxVersion + 1}
}

const featureUsed = "used the feature of the next version"

func build(t *testing.T, source string, flags ...string) (binary string) {
	binary = filepath.Join(t.TempDir(), "concordat")
	run(t, source, "go", append([]string{"build", "-ldflags=-w", "-o", binary}, append(flags, "./cmd/concordat")...)...)
	return binary
}

func run(t *testing.T, dir, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return strings.TrimSpace(string(out))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
