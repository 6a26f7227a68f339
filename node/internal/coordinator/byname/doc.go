// Package byname measures the applications' transactions for each caller and transaction name: their rate, errors and
// duration. It exports these as metrics, summarizes the last minute for the console, and detects names and callers that
// keep failing.
//
// Callers choose the names, so the package bounds their number. No decision depends on it.
package byname
