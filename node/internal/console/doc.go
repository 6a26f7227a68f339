// Package console serves the web console: the files in web, and a private JSON interface for them. Its handlers call
// the cluster through the Go client with the user's identity, so nodes and participants authorize and audit as for
// the command line. See docs/operate/console.md.
//
// The Go client already finds the leader and avoids dead nodes. A reverse proxy would repeat that logic, and would
// lend the operator's certificate to every route. The page polls, because the cost of Watch grows with the load.
//
// web/main.js lists the modules of the page.
package console
