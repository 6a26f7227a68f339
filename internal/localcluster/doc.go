// Package localcluster runs a cluster and its participants as child processes, for the demo, tests and benchmarks.
//
// It does not need root, and signals only processes that it started.
package localcluster
