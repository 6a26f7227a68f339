// Package node assembles and runs one coordinator process. Package cluster replicates its state, coordinator does
// the leader's work, api serves gRPC, and gateway serves HTTP.
//
//	node.go     Start, Run, Close and Version
//	config.go   Config, its defaults and validation
//	http.go     the HTTP server: health, metrics and profiles
//	alerts.go   node alerts: low disk space and lost history
//	membership.go  joining and leaving a cluster
//	metrics.go  the metrics that are computed at scrape time
package node
