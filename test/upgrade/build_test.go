//go:build soak

package upgrade

import (
	"fmt"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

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
	return release{build(t, root, "-overlay", file), fsm.MaxVersion + 1, true}
}

const featureUsed = "used the feature of the next version"
