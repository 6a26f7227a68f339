package failpoint

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"github.com/concordat-tx/concordat/test/support/overlay"
)

// messages are the edits that add the crash points of messages and let tests control multiplexing.
var messages = []overlay.Edit{
	overlay.Replace("rpc/dial.go", `grpc.WithTransportCredentials(transport),`,
		`grpc.WithTransportCredentials(failpoint.Credentials(transport)), grpc.WithChainUnaryInterceptor(failpoint.Client),`),
	overlay.Replace("rpc/dial.go", `Threshold: muxThreshold,`, `Threshold: failpoint.CarryFrom(muxThreshold),`),
	overlay.Replace("rpc/internal/mux/client.go", `!c.unsupported.Load()`, `!c.unsupported.Load() && !failpoint.CarryNothing()`),
	overlay.Before("rpc/internal/mux/client.go", "a.finish(err)\n}\n\nfunc (a *asyncCall) finish(", `if err == nil { failpoint.Returned(a.method) }`),
	overlay.Before("rpc/serve.go", `interceptor := chain(`,
		`o.Interceptors = append(o.Interceptors[:len(o.Interceptors):len(o.Interceptors)], failpoint.Server)`),
	overlay.Replace("rpc/serve.go", `o.Credentials.GRPC(auth.Identity{})`, `failpoint.Credentials(o.Credentials.GRPC(auth.Identity{}))`),
	overlay.Replace("cluster/internal/transport/transport.go", "\t*raft.NetworkTransport\n", "\t*failpoint.NetworkTransport\n"),
	overlay.Replace("cluster/internal/transport/transport.go", `raft.NewNetworkTransportWithConfig(`, `failpoint.NewNetworkTransport(`),
	overlay.Before("cluster/internal/transport/heartbeat.go", "t.deliver(rpc)\n\t\tcase", `failpoint.Received(rpc)`),
	overlay.Before("cluster/internal/transport/heartbeat.go", `timeout := time.After(heartbeatTimeout)`, `failpoint.Received(rpc)`),
	around(Hello.At(SendBefore), Hello.At(SendAfter), "cluster/internal/transport/handshake.go", `if err := writeHello(conn, sent)`),
	around(Hello.At(ReturnBefore), Hello.At(ReturnAfter), "cluster/internal/transport/handshake.go", `verdict := hello{`),
	around(Verdict.At(SendBefore), Verdict.At(SendAfter), "cluster/internal/transport/handshake.go", `if err := writeHello(conn, verdict)`),
	around(Hello.At(ReceiveBefore), Hello.At(ReceiveAfter), "cluster/internal/transport/handshake.go", `ours.Refusal = l.check(`),
	around(Hello.At(AnswerBefore), Hello.At(AnswerAfter), "cluster/internal/transport/handshake.go", `if err := writeHello(conn, ours)`),
	around(Verdict.At(ReceiveBefore), Verdict.At(ReceiveAfter), "cluster/internal/transport/handshake.go", "l.accept(conn, theirs)\n\treturn theirs"),
}

func hit(point string) string { return "failpoint.Hit(" + strconv.Quote(point) + ")" }

func around(before, after, file, statement string) overlay.Edit {
	return overlay.Around(file, statement, hit(before), hit(after))
}

// edits returns all edits of the product's source.
func edits() []overlay.Edit {
	list := messages
	for _, d := range durables {
		before := d.name + ".before"
		after := d.name + ".after"
		for _, p := range d.at {
			if len(p) == 2 {
				list = append(list, around(before, after, p[0], p[1]))
				continue
			}
			list = append(list, overlay.Before(p[0], p[1], hit(before)), overlay.After(p[0], p[2], hit(after)))
		}
	}
	return list
}

// Build builds concordat with crash points. root is the repository's root directory.
func Build(root, binary string) error {
	dir, err := os.MkdirTemp("", "concordat-failpoints-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	file, err := overlay.Write(root, dir, "github.com/concordat-tx/concordat/test/support/failpoint", edits())
	if err != nil {
		return err
	}
	if binary, err = filepath.Abs(binary); err != nil {
		return err
	}
	cmd := exec.Command("go", "build", "-ldflags=-w", "-overlay", file, "-o", binary, "./cmd/concordat")
	cmd.Dir = root
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build with failpoints: %w\n%s", err, out)
	}
	return nil
}
