package console

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/node/internal/gateway"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

// codeLifetime is how long the single-use code in a sign-in link is valid. A link stays in the terminal, in the browser's
// history and perhaps in its command line, and must not give a later reader the role of a production certificate.
const codeLifetime = time.Minute

// LocalConfig configures ServeLocal.
type LocalConfig struct {
	// Client has the credentials with which every signed-in browser acts.
	Client *client.Client
	// Port is the port on 127.0.0.1; 0 chooses a free one.
	Port uint16
	// PrintLink shows a link that signs one browser in within 60 s. Only the owner of the credentials may see it.
	// It is called at the start, and after a failed sign-in if the previous link is used or has expired.
	PrintLink func(link string)
	// LastingLink makes the first link sign in any number of browsers until Close, and no other link is printed.
	// The link is then a secret like a password, so this is only for a development cluster in the same process.
	LastingLink bool
	// Demo is nil outside the demo.
	Demo Demo
}

// Demo controls the processes of 'concordat demo'. Its methods are called concurrently, for signed-in users only.
type Demo interface {
	// State returns what web/demo.js shows, as a value for JSON.
	State() any
	// SetFault injects a fault into the named process. An empty fault restores the process.
	SetFault(ctx context.Context, process, fault string) error
}

// local is a console on the user's own machine.
type local struct {
	cfg     LocalConfig
	handler *handler

	mu          sync.Mutex // guards what follows
	code        string
	codeExpires time.Time                       // ignored with LastingLink
	sessions    map[[sha256.Size]byte]time.Time // when each expires, by sessionHash
}

// ServeLocal serves the console on 127.0.0.1 until Close, which leaves the client open. It fails if the port is in use.
func ServeLocal(cfg LocalConfig) (io.Closer, error) {
	listener, err := rpc.Listen("--port", fmt.Sprint("127.0.0.1:", cfg.Port))
	if err != nil {
		return nil, err
	}
	cfg.Port = uint16(listener.Addr().(*net.TCPAddr).Port)
	server := limit.HTTPServer(newLocal(cfg))
	go func() { _ = server.Serve(limit.Listener(listener)) }() // returns after Close
	return server, nil
}

func newLocal(cfg LocalConfig) *local {
	l := &local{cfg: cfg, sessions: map[[sha256.Size]byte]time.Time{}}
	l.handler = newHandler(l, "concordat-", "", cfg.Demo)
	l.handler.about["lasting_link"] = cfg.LastingLink
	l.newCode()
	return l
}

// ServeHTTP rejects foreign host names, which a browser sends after DNS rebinding. An SSH tunnel may change the port.
func (l *local) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if host, _, _ := net.SplitHostPort(r.Host); host != "127.0.0.1" && host != "localhost" {
		http.Error(w, "open the link printed in your terminal", http.StatusMisdirectedRequest)
		return
	}
	l.handler.ServeHTTP(w, r)
}

// newCode prints a new link. The code is in the fragment, which a browser does not send or log.
func (l *local) newCode() {
	l.code = rand.Text()
	l.codeExpires = time.Now().Add(codeLifetime)
	l.cfg.PrintLink(fmt.Sprintf("http://127.0.0.1:%d%s#code=%s", l.cfg.Port, gateway.ConsolePath, l.code))
}

// signIn keeps a valid code after a wrong guess, so that strangers can neither cancel it nor flood the terminal.
func (l *local) signIn(_ *http.Request, code, key string) (string, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	advice := "This link is not valid. The command prints a new link each time it starts; open the latest one in your terminal."
	if !l.cfg.LastingLink {
		advice = "A valid link is in your terminal now. Open the most recent one."
		if time.Now().After(l.codeExpires) {
			l.newCode()
		}
	}
	if subtle.ConstantTimeCompare([]byte(code), []byte(l.code)) != 1 {
		return "", rpc.Errorf(rpc.ReasonUnauthenticated, "%s", advice)
	}

	session := rand.Text()
	l.codeExpires = time.Time{}
	l.sessions[sessionHash(session, key)] = time.Now().Add(sessionLifetime)
	return session, nil
}

func (l *local) signOut(session, key string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.sessions, sessionHash(session, key))
}

func (l *local) admit(r *http.Request, session, key string) (context.Context, *client.Client, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Now().After(l.sessions[sessionHash(session, key)]) {
		return nil, nil, rpc.Errorf(rpc.ReasonUnauthenticated, "sign in with the link printed in your terminal")
	}
	limit.Authenticate(r, "browser")
	return r.Context(), l.cfg.Client, nil
}

// sessionHash hashes a session before it is looked up, to prevent timing attacks.
func sessionHash(session, key string) [sha256.Size]byte {
	return sha256.Sum256([]byte(session + " " + key))
}
