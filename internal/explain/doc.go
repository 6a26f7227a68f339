// Package explain says in plain words what a transaction has done, what it waits for and what an operator can do.
//
// The command line and the web console both show its results.
package explain
