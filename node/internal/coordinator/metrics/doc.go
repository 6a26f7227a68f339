// Package metrics defines the leader's counters, gauges and histograms. They last as long as the process, and the parts
// of each leadership update them.
package metrics
