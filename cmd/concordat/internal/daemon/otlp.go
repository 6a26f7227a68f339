package daemon

import (
	"cmp"
	"context"
	"encoding/base64"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-logr/stdr"
	"github.com/hashicorp/go-hclog"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	otelresource "go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/sdk/trace"

	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/rpc"
)

// spanFlushTimeout is how long an unreachable collector can delay a shutdown.
const spanFlushTimeout = 2 * time.Second

// maxBatchSetting limits the sizes and the milliseconds in OpenTelemetry's variables for batches.
const maxBatchSetting = 1 << 20

// CheckOTLP returns an error unless endpoint is valid for ExportSpans.
func CheckOTLP(endpoint string) error {
	if endpoint != "" && httpURL(endpoint) == nil {
		return rpc.FieldErrorf("--otlp-endpoint", "a URL such as http://localhost:4318", "something else") // it may contain a password
	}
	return nil
}

// ExportSpans enables tracing until stop is called. The spans go to the path v1/traces below endpoint or, if that is
// empty, to the collector in OpenTelemetry's variables. If the collector is slow, spans are dropped; transactions never
// wait for it.
//
// The variables are often set for all programs of a machine, so one that cannot be used only causes a warning.
func ExportSpans(ctx context.Context, endpoint, instance string, log hclog.Logger) (stop func()) {
	collector := collectorURL(endpoint, log)
	if collector == nil {
		return func() {}
	}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("OpenTelemetry reports an error", "error", err) }))
	otel.SetLogger(stdr.New(log.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Warn})))

	if collector.RawQuery != "" {
		log.Warn("the query of the collector's URL is not sent: pass a token in OTEL_EXPORTER_OTLP_HEADERS")
	}
	options := []otlptracehttp.Option{otlptracehttp.WithEndpointURL(collector.String())}
	if collector.User != nil {
		options = append(options, otlptracehttp.WithHeaders(headersWithLogin(collector.User)))
	}
	exporter, err := otlptracehttp.New(ctx, options...)
	if err != nil {
		log.Warn("tracing is off: check the OTEL_EXPORTER_OTLP variables", "error", err)
		return func() {}
	}

	process, err := otelresource.New(ctx, otelresource.WithAttributes(attribute.String("service.name", "concordat"), attribute.String("service.instance.id", instance)), otelresource.WithFromEnv())
	if err != nil {
		log.Warn("ignoring a part of OTEL_RESOURCE_ATTRIBUTES", "error", err)
	}
	unsetInvalidBatchSettings(log)
	provider := trace.NewTracerProvider(trace.WithBatcher(exporter), trace.WithResource(process))
	tracing.Enable(provider)
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), spanFlushTimeout)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			otel.Handle(err)
		}
	}
}

// collectorURL returns where spans are posted, or nil if tracing is off.
func collectorURL(endpoint string, log hclog.Logger) *url.URL {
	variable, standard := exporterVariable("ENDPOINT")
	collector := httpURL(cmp.Or(endpoint, standard))
	protocolVariable, protocol := exporterVariable("PROTOCOL")
	exporters := strings.Fields(strings.ToLower(strings.ReplaceAll(os.Getenv("OTEL_TRACES_EXPORTER"), ",", " ")))

	switch {
	case endpoint == "" && standard == "":
	case strings.EqualFold(strings.TrimSpace(os.Getenv("OTEL_SDK_DISABLED")), "true"):
		log.Info("tracing is off, because OTEL_SDK_DISABLED is true")
	case slices.Contains(exporters, "none"):
		log.Info("tracing is off, because OTEL_TRACES_EXPORTER is none")
	case endpoint != "":
		return collector.JoinPath("v1/traces")
	case len(exporters) > 0 && !slices.Contains(exporters, "otlp"):
		log.Warn("tracing is off, because OTEL_TRACES_EXPORTER does not list otlp, the only supported exporter")
	case strings.EqualFold(protocol, "grpc"):
		log.Warn("tracing is off, because " + protocolVariable + " is grpc: set --otlp-endpoint to the collector's URL for OTLP/HTTP")
	case collector == nil:
		log.Warn("tracing is off, because " + variable + " is not a URL such as http://localhost:4318")
	case variable == "OTEL_EXPORTER_OTLP_ENDPOINT":
		return collector.JoinPath("v1/traces")
	default:
		return collector
	}
	return nil
}

// exporterVariable returns the variable that has a setting of the exporter: the one for traces, or else the general one.
func exporterVariable(setting string) (name, value string) {
	for _, name := range []string{"OTEL_EXPORTER_OTLP_TRACES_" + setting, "OTEL_EXPORTER_OTLP_" + setting} {
		if value := strings.TrimSpace(os.Getenv(name)); value != "" {
			return name, value
		}
	}
	return "", ""
}

// httpURL returns nil unless text is an HTTP or HTTPS URL.
func httpURL(text string) *url.URL {
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		return nil
	}
	return u
}

// headersWithLogin returns the headers in OpenTelemetry's variable, and one for basic authentication. The exporter
// ignores the user of a URL, and does not read the variable if it is given any header.
func headersWithLogin(user *url.Userinfo) map[string]string {
	headers := map[string]string{}
	_, list := exporterVariable("HEADERS")
	for item := range strings.SplitSeq(list, ",") {
		name, escaped, found := strings.Cut(item, "=")
		if value, err := url.PathUnescape(escaped); found && err == nil { // the exporter warns of the others
			headers[strings.ToLower(strings.TrimSpace(name))] = strings.TrimSpace(value)
		}
	}

	password, _ := user.Password()
	login := "Basic " + base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password))
	headers["authorization"] = cmp.Or(headers["authorization"], login)
	return headers
}

// unsetInvalidBatchSettings removes the values with which the SDK would panic, exhaust the memory or spin.
func unsetInvalidBatchSettings(log hclog.Logger) {
	for _, name := range []string{"OTEL_BSP_MAX_QUEUE_SIZE", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "OTEL_BSP_SCHEDULE_DELAY"} {
		value := os.Getenv(name)
		if n, err := strconv.Atoi(value); value != "" && (err != nil || n < 1 || n > maxBatchSetting) {
			log.Warn("ignoring "+name+", which must be a whole number", "min", 1, "max", maxBatchSetting, "value", value)
			_ = os.Unsetenv(name)
		}
	}
}
