package console

import (
	"context"
	"crypto/rand"
	"embed"
	"encoding/json"
	"io/fs"
	"net"
	"net/http"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/node/internal/gateway"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/client"
)

//go:embed web
var files embed.FS

const (
	// contentSecurityPolicy allows only the console's own files. Trusted Types forbid turning strings into markup.
	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

	sessionLifetime = 8 * time.Hour
	// keyHeader carries the session key, without which the cookie is invalid. Browsers send a cookie to every port of
	// a host, including those of other users. The page keeps the key in storage that only its own port can read.
	keyHeader = "Concordat-Session-Key"

	maxBodyBytes = 4 << 10
	// readTimeout is longer than explain.ParticipantTimeout, so that a silent participant does not fail a view.
	readTimeout   = 5 * time.Second
	actionTimeout = 30 * time.Second
	// writeTimeout bounds a whole response, including the download of a backup.
	writeTimeout = 5 * time.Minute
)

// host abstracts the differences between a Node and a local console.
type host interface {
	// signIn checks a token or the code of a link, and returns the cookie value of a session with the given key.
	signIn(r *http.Request, secret, key string) (session string, err error)
	signOut(session, key string)
	// admit authenticates a request. It returns the client and the context for calls on behalf of the user.
	admit(r *http.Request, session, key string) (context.Context, *client.Client, error)
}

// endpoint returns the response to a request of a signed-in user: a []byte for a file, or else a value for JSON.
type endpoint func(ctx context.Context, c *client.Client, r *http.Request) (any, error)

// handler serves one console.
type handler struct {
	host   host
	cookie string // the prefix of its name
	about  object // what the page may know before it signs in
	mux    http.ServeMux
}

// newHandler takes the id of the node that serves the page, if any. demo is nil outside the demo.
func newHandler(host host, cookie, node string, demo Demo) *handler {
	h := &handler{host: host, cookie: cookie, about: object{"node": node, "demo": demo != nil}}
	web, _ := fs.Sub(files, "web") // the name is valid
	h.mux.Handle("GET /{$}", http.RedirectHandler(gateway.ConsolePath, http.StatusFound))
	h.mux.Handle("GET "+gateway.ConsolePath, http.StripPrefix(gateway.ConsolePath, http.FileServerFS(web)))
	h.mux.HandleFunc("GET "+gateway.ConsolePath+"about", func(w http.ResponseWriter, r *http.Request) {
		respond(w, r, h.about, nil)
	})
	h.mux.HandleFunc("POST "+gateway.ConsolePath+"sign-in", h.signIn)
	h.mux.HandleFunc("POST "+gateway.ConsolePath+"sign-out", h.signOut)
	for name, read := range reads {
		h.route("GET", name, readTimeout, read)
	}
	h.route("POST", "action", actionTimeout, act)
	if demo != nil {
		h.route("GET", "demo", readTimeout, func(context.Context, *client.Client, *http.Request) (any, error) { return demo.State(), nil })
		h.route("POST", "demo", actionTimeout, func(ctx context.Context, _ *client.Client, r *http.Request) (any, error) {
			var p struct{ Name, Fault string }
			if err := decode(r, &p); err != nil {
				return nil, err
			}
			return object{}, demo.SetFault(ctx, p.Name, p.Fault)
		})
	}
	return h
}

// ServeHTTP implements http.Handler.
func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	header := w.Header()
	header.Set("Content-Security-Policy", contentSecurityPolicy)
	header.Set("Cross-Origin-Opener-Policy", "same-origin")
	header.Set("Cross-Origin-Resource-Policy", "same-origin")
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("Referrer-Policy", "same-origin")
	header.Set("Cache-Control", "no-store")
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(writeTimeout)) // fails only if the client has gone
	if err := checkOrigin(r); err != nil {
		respond(w, r, nil, err)
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxBodyBytes)
	h.mux.ServeHTTP(w, r)
}

// checkOrigin prevents cross-site request forgery: a request that changes anything must be JSON from the console's
// own page. Unlike http.CrossOriginProtection, it also rejects a request that names no origin.
func checkOrigin(r *http.Request) error {
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		return nil
	}
	own := "http://" + r.Host
	if r.TLS != nil {
		own = "https://" + r.Host
	}
	if site := r.Header.Get("Sec-Fetch-Site"); site == "same-origin" || site == "" && r.Header.Get("Origin") == own {
		return gateway.CheckContent(r.Header)
	}
	return rpc.Errorf(rpc.ReasonPermissionDenied, "only the console's own page may send this request")
}

// route adds an endpoint that requires authentication.
func (h *handler) route(method, name string, timeout time.Duration, serve endpoint) {
	h.mux.HandleFunc(method+" "+access.ConsoleAPI+name, func(w http.ResponseWriter, r *http.Request) {
		session, key := h.sessionOf(r)
		ctx, c, err := h.host.admit(r, session, key)
		if err != nil {
			respond(w, r, nil, err)
			return
		}
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		value, err := serve(ctx, c, r)
		respond(w, r.WithContext(ctx), value, err)
	})
}

func (h *handler) signIn(w http.ResponseWriter, r *http.Request) {
	var body struct{ Secret string }
	if err := decode(r, &body); err != nil {
		respond(w, r, nil, err)
		return
	}
	key := rand.Text()
	session, err := h.host.signIn(r, body.Secret, key)
	if err == nil {
		h.setCookie(w, r, session, int(sessionLifetime.Seconds()))
	}
	respond(w, r, object{"key": key}, err)
}

func (h *handler) signOut(w http.ResponseWriter, r *http.Request) {
	h.host.signOut(h.sessionOf(r))
	h.setCookie(w, r, "", -1)
	respond(w, r, object{}, nil)
}

// cookieName includes the port that the browser uses, because all ports of a host share their cookies.
func (h *handler) cookieName(r *http.Request) string {
	_, port, _ := net.SplitHostPort(r.Host) // empty for the default port
	return h.cookie + port
}

func (h *handler) setCookie(w http.ResponseWriter, r *http.Request, value string, maxAge int) {
	http.SetCookie(w, &http.Cookie{
		Name: h.cookieName(r), Value: value, Path: "/", MaxAge: maxAge, HttpOnly: true, Secure: r.TLS != nil, SameSite: http.SameSiteStrictMode,
	})
}

// sessionOf returns the cookie value and the session key of a request. Either may be empty.
func (h *handler) sessionOf(r *http.Request) (session, key string) {
	if cookie, err := r.Cookie(h.cookieName(r)); err == nil {
		session = cookie.Value
	}
	return session, r.Header.Get(keyHeader)
}

func decode(r *http.Request, body any) error {
	if err := json.NewDecoder(r.Body).Decode(body); err != nil {
		return rpc.FieldErrorf("request", "a JSON object of at most 4 KiB", "%v", err)
	}
	return nil
}

// respond writes err or, if that is nil, value.
func respond(w http.ResponseWriter, r *http.Request, value any, err error) {
	if file, ok := value.([]byte); ok && err == nil {
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(file) // only operators get one, and it may exceed the limit on unread responses
		return
	}
	var body []byte
	if err == nil {
		body, err = json.Marshal(value)
	}
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		w.WriteHeader(gateway.StatusOf(err))
		body, _ = json.Marshal(object{"message": errorText(err)}) // a string cannot fail
	}
	limit.WriteBody(w, r, access.CallerOf(r.Context()).String(), body)
}

// errorText returns the message of err, or "" for nil. It replaces Go's own words for a timeout.
func errorText(err error) string {
	if err == nil {
		return ""
	}
	return strings.ReplaceAll(rpc.FromError(err).Message, context.DeadlineExceeded.Error(), "the request timed out")
}

type object = map[string]any

// message encodes a protobuf message with the field names of the HTTP API, and a nil message as null.
type message struct{ proto.Message }

func (m message) MarshalJSON() ([]byte, error) {
	if !m.ProtoReflect().IsValid() {
		return []byte("null"), nil
	}
	return protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m.Message)
}
