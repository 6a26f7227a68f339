package main

import (
	"context"
	"net/url"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	otelresource "go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/sdk/trace"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

// becomeDaemon prepares this process to run a node or a participant.
func becomeDaemon() {
	tuneGC()
	local.ExitWithParent() // if the demo or 'participants conform' has started it
}

// daemonFlags adds the flags for logs and alerts, which nodes and participants share.
func (a *app) daemonFlags(cmd *cobra.Command, webhook *string, repeat *time.Duration) {
	flags := cmd.Flags()
	flags.StringVar(&a.logLevel, "log-level", "info", "minimum level to log: trace, debug, info, warn or error")
	flags.StringVar(&a.logFormat, "log-format", "text", "log format: text, or json for one object per line")
	flags.StringVar(webhook, "alert-webhook", "", "URL to post alerts to in Alertmanager's format, such as http://host:9093/api/v2/alerts")
	flags.DurationVar(repeat, "alert-repeat", *repeat, "how often to resend an active alert to --alert-webhook; it expires after four missed intervals")
	secret(flags, "alert-webhook", withPassword)
}

// logger returns a logger that writes to stderr in the format of --log-format.
func (a *app) logger(levelName string) (hclog.Logger, error) {
	level := hclog.LevelFromString(levelName)
	if level == hclog.NoLevel || level == hclog.Off {
		return nil, usageErrorf("--log-level: trace, debug, info, warn or error, got %q", levelName)
	}
	if a.logFormat != "text" && a.logFormat != "json" {
		return nil, usageErrorf("--log-format: text or json, got %q", a.logFormat)
	}
	return hclog.New(&hclog.LoggerOptions{Name: "concordat", Level: level, Output: a.stderr, JSONFormat: a.logFormat == "json"}), nil
}

// serverCredentials returns the credentials of a node or participant, or nil with --insecure. SIGHUP reloads them
// until ctx is done. See auth.FindServer for the other arguments.
func (a *app) serverCredentials(ctx context.Context, log hclog.Logger, id auth.Identity, own, nodes []string) (*auth.Credentials, error) {
	if a.insecure {
		signal.Ignore(syscall.SIGHUP)
		return nil, nil
	}
	creds, err := auth.FindServer(a.credentials, id, own, nodes)
	if err != nil {
		return nil, err
	}
	fields := []any{"file", creds.Path(), "identity", id.String(), "domain", creds.Self().Domain(), "expires", creds.Expires()}
	if dir := auth.Directory(filepath.Dir(creds.Path())); dir.HasCA() && id.Role == auth.Node {
		fields = append(fields, "curl", "curl -K "+dir.CurlFile())
	}
	log.Info("credentials", fields...)
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP)
	go func() {
		for {
			select {
			case <-hangup:
				creds.Reload()
			case <-ctx.Done():
				return
			}
		}
	}()
	return creds, nil
}

// minHeapGoal is the heap size below which a server does not collect garbage. Its live heap is small compared
// with its allocation rate: with the default GOGC, collections used 13 to 15% of the CPU (ADR 0024).
const minHeapGoal = 64 << 20

// maxGCPercent caps the setting for a nearly empty heap.
const maxGCPercent = 1600

// tuneGC adjusts the GC percentage after every collection (see gcPercent), unless GOGC is set.
func tuneGC() {
	if os.Getenv("GOGC") == "" {
		adaptGC(0)
	}
}

// adaptGC adapts the GC percentage to the live heap, now and after each future collection. It skips small changes,
// because each change stops the world.
func adaptGC(current int) {
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/heap:bytes"}}
	metrics.Read(heap)
	want := gcPercent(heap[0].Value.Uint64(), heap[1].Value.Uint64())
	if want <= current-current/8 || want >= current+current/8 {
		debug.SetGCPercent(want)
		current = want
	}
	// The next collection finds this value unused and calls the cleanup.
	runtime.AddCleanup(new([64]byte), adaptGC, current)
}

// gcPercent returns the GC percentage for a heap of live bytes, of which the collector scans scanned bytes. The
// allowed growth follows the scanned size, which determines the cost of a collection: finished transactions are
// stored without pointers and are not scanned. The heap may always grow by half of minHeapGoal, and by an eighth.
func gcPercent(live, scanned uint64) int {
	garbage := max(scanned, minHeapGoal/2, live/8)
	if live < minHeapGoal {
		garbage = max(garbage, minHeapGoal-live)
	}
	return int(min(maxGCPercent, garbage*100/max(live, 1)))
}

// spanFlushTimeout is how long an unreachable collector can delay a shutdown.
const spanFlushTimeout = 2 * time.Second

// checkOTLP returns an error unless endpoint is valid for exportSpans.
func checkOTLP(endpoint string) error {
	if u, err := url.Parse(endpoint); endpoint != "" && (err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https") {
		return rpc.FieldErrorf("--otlp-endpoint", "a URL such as http://localhost:4318", "something else") // it may contain a password
	}
	return nil
}

// exportSpans enables tracing and sends the spans to the path v1/traces below endpoint, until stop is called. It does
// nothing if endpoint is empty. If the collector is slow, spans are dropped; transactions never wait for it.
func exportSpans(ctx context.Context, endpoint, nodeID string, log hclog.Logger) (stop func(), err error) {
	if endpoint == "" {
		return func() {}, nil
	}
	if endpoint, err = url.JoinPath(endpoint, "v1/traces"); err != nil {
		return nil, err
	}
	node, err := otelresource.New(ctx, otelresource.WithAttributes(attribute.String("service.name", "concordat"), attribute.String("service.instance.id", nodeID)), otelresource.WithFromEnv())
	if err != nil {
		return nil, err
	}
	exporter, err := otlptracehttp.New(ctx, otlptracehttp.WithEndpointURL(endpoint))
	if err != nil {
		return nil, err
	}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("cannot export spans", "error", err) }))
	provider := trace.NewTracerProvider(trace.WithBatcher(exporter), trace.WithResource(node))
	tracing.Enable(provider)
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), spanFlushTimeout)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			otel.Handle(err)
		}
	}, nil
}
