// Package operator carries out 'concordat tx resolve', by which an operator ends what the cluster cannot end by itself. It
// gives up branches, acknowledges damage that was repaired, or replaces a decision that the log has lost.
package operator
