package gateway

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
)

func TestTimeouts(t *testing.T) {
	tests := map[string]struct {
		own, grpc []string
		want      time.Duration
		field     string
	}{
		"none":                {nil, nil, 0, ""},
		"a duration":          {[]string{"1m30s"}, nil, 90 * time.Second, ""},
		"minimum":             {[]string{"1ms"}, nil, time.Millisecond, ""},
		"gRPC's":              {nil, []string{"250m"}, 250 * time.Millisecond, ""},
		"gRPC's hour":         {nil, []string{"1H"}, time.Hour, ""},
		"too long":            {[]string{"61m"}, nil, 0, timeoutHeader},
		"zero":                {[]string{"0s"}, nil, 0, timeoutHeader},
		"negative":            {[]string{"-5s"}, nil, 0, timeoutHeader},
		"no unit":             {[]string{"5"}, nil, 0, timeoutHeader},
		"empty":               {[]string{""}, nil, 0, timeoutHeader},
		"twice":               {[]string{"5s", "5s"}, nil, 0, timeoutHeader},
		"both":                {[]string{"5s"}, []string{"5S"}, 0, timeoutHeader},
		"gRPC's without unit": {nil, []string{"5"}, 0, grpcTimeoutHeader},
		"gRPC's other unit":   {nil, []string{"5s"}, 0, grpcTimeoutHeader},
		"gRPC's nine digits":  {nil, []string{"000000005S"}, 0, grpcTimeoutHeader},
		"gRPC's overflow":     {nil, []string{"99999999H"}, 0, grpcTimeoutHeader},
		"gRPC's negative":     {nil, []string{"-5S"}, 0, grpcTimeoutHeader},
		"gRPC's nanoseconds":  {nil, []string{"99999999n"}, 99999999, ""},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			got, err := timeoutOf(http.Header{timeoutHeader: test.own, grpcTimeoutHeader: test.grpc})
			if test.field == "" && (err != nil || got != test.want) {
				t.Errorf("got %v, %v", got, err)
			}
			if test.field != "" && (err == nil || rpc.FromError(err).Field != test.field || rpc.FromError(err).Limit == "") {
				t.Errorf("got %v, %v", got, err)
			}
		})
	}
}

// Without a timeout header, a call gets the default deadline and a stream gets none.
func TestDefaultTimeout(t *testing.T) {
	for path, want := range map[string]time.Duration{"/v1/cluster": rpc.DefaultDeadline, "/v1/transactions:watch": 0} {
		route, _, _ := findRoute(http.MethodGet, path)
		c, err := new(Gateway).read(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, path, nil), route, nil, access.CallerOf(t.Context()))
		if err != nil || c.timeout != want {
			t.Errorf("%s: %+v, %v", path, c, err)
		}
	}
}

func TestHosts(t *testing.T) {
	g := &Gateway{cfg: Config{Hosts: &Hosts{Names: []string{"node-1.example"}}}}
	for host, want := range map[string]bool{
		"": true, "127.0.0.1": true, "127.0.0.1:7201": true, "[::1]:7201": true, "localhost:7201": true, "LOCALHOST": true, "localhost.": true,
		"node-1.example:7201": true, "Node-1.Example.": true,
		"attacker.example": false, "attacker.example:7201": false, "127.0.0.1.attacker.example": false, "localhost.attacker.example:80": false, "x:y:z": false,
		"concordat": false,
	} {
		if got := g.allowsHost(host); got != want {
			t.Errorf("%q: %v", host, got)
		}
	}

	g.cfg.Hosts.Private = true
	for host, want := range map[string]bool{
		"concordat:7201": true, "shop_n1_1": true, "concordat.shop.svc": true, "concordat.shop.svc.cluster.local.": true, "host.docker.internal": true,
		"attacker.example": false, "svc.attacker.example": false, "a.local.attacker.example": false, "attacker.notlocal": false,
	} {
		if got := g.allowsHost(host); got != want {
			t.Errorf("with private names, %q: %v", host, got)
		}
	}
	if !(&Gateway{}).allowsHost("anything.example") {
		t.Error("a gateway without Hosts rejected a host")
	}
}

// An exact path takes precedence over a prefix.
func TestPages(t *testing.T) {
	answer := func(text string) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("By", text) })
	}
	for range 20 { // map iteration order is random
		g := &Gateway{cfg: Config{Pages: map[string]http.Handler{"/debug/": answer("folder"), "/debug/profile": answer("path")}}}
		for path, want := range map[string]string{"/debug/": "folder", "/debug/heap": "folder", "/debug/profile": "path"} {
			w := httptest.NewRecorder()
			if g.page(path)(w, nil); w.Header().Get("By") != want {
				t.Fatalf("%s is answered by the %s", path, w.Header().Get("By"))
			}
		}
	}
}

func TestStatuses(t *testing.T) {
	for reason, want := range map[rpc.ErrorReason]int{
		rpc.ReasonInvalidArgument: 400, rpc.ReasonNotFound: 404, rpc.ReasonIDReused: 409, rpc.ReasonExpired: 409, rpc.ReasonNotDecided: 409,
		rpc.ReasonParticipantUnknown: 409, rpc.ReasonConflictingState: 409, rpc.ReasonOverloaded: 429, rpc.ReasonDiskReserve: 429, rpc.ReasonCancelled: 499,
		rpc.ReasonOutcomeUnknown: 409, rpc.ReasonNoLeader: 503, rpc.ReasonNotLeader: 503, rpc.ReasonNotReady: 503, rpc.ReasonConnectionLost: 503,
		rpc.ReasonParticipantUnavailable: 503, rpc.ReasonShuttingDown: 503, rpc.ReasonDeadline: 504, rpc.ReasonUnimplemented: 501, rpc.ReasonInternal: 500,
	} {
		if got := StatusOf(rpc.Errorf(reason, "x")); got != want {
			t.Errorf("%s: %d, want %d", reason, got, want)
		}
	}
}

func TestCloseWithoutAServer(t *testing.T) {
	g, err := New(Config{Logger: hclog.NewNullLogger()})
	if err != nil {
		t.Fatal(err)
	}
	if err := g.Close(); err != nil {
		t.Error(err)
	}
}
