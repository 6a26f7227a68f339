package doctor

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestConnectionsAreSummedForEachServer(t *testing.T) {
	use := func(name, server string, limit uint32) connectionUse {
		return connectionUse{name, 3, &pb.ConnectionLimits{Server: server, MaxConnections: 100, Reserved: 3, Agent: limit}}
	}
	list := examineConnections([]connectionUse{
		use("a", "full", 18), use("b", "full", 18), use("c", "full", 18),
		use("d", "limited", 4), use("e", "limited", 4), use("f", "limited", 4),
		{participant: "kv", agents: 1},
	})
	if len(list) != 2 {
		t.Fatal(list)
	}

	if f := list[0]; f.Level != Advice || !strings.Contains(f.Message, "a, b, c keep up to 12 ") || !strings.Contains(f.Fix, "to 105 plus") {
		t.Error(f)
	}
	if f := list[1]; f.Level != Fine || !strings.Contains(f.Message, "about 36 ") {
		t.Error(f)
	}
}
