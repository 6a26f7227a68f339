// Package console serves the web console: the files in web, and a private JSON interface for them. Its handlers call
// the cluster through the Go client with the user's identity, so nodes and participants authorize and audit as for
// the command line. See docs/console.md and ADR 0044.
//
//	handler.go  routes, security headers, the session cookie and errors
//	node.go     Node: the console on a node's HTTP port; sign-in with a token
//	local.go    Local: the console of 'concordat ui' and the demo; sign-in with a link
//	read.go     the data of the views
//	action.go   an operator's actions
//	demo.go     Demo: the buttons and checks that only the demo has
//
// web/main.js lists the modules of the page.
package console
