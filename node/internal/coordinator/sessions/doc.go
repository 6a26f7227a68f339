// Package sessions asks the agents what is running in their databases, and who waits for whom.
//
// It serves only the command line and the console. No decision depends on it, and it does nothing until someone asks.
package sessions
