// Package recent keeps the latest values of each caller in bounded memory.
package recent
