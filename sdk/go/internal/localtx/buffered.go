package localtx

import (
	"log"
	"sync"
)

// fewRows is the size up to which a buffered result is not worth a warning.
const fewRows = 1000

var bufferingWarning sync.Once

// bufferedRows is implemented by a Statement's Rows that the application may be streaming.
type bufferedRows interface {
	// Buffered returns the number of rows in memory, and the names of their columns.
	Buffered() (rows int, columns []string)
}

// noteBuffered warns, once for the process, if many rows of an open result had to be read into memory.
func noteBuffered(result bufferedRows) {
	rows, columns := result.Buffered()
	if rows <= fewRows {
		return
	}
	bufferingWarning.Do(func() {
		log.Printf("concordat: %d rows with the columns %q were read into memory, because the request sent another statement while they were open. "+
			"Read such a result in pages, or send the statement after it. This is logged once [buffered-result]", rows, columns)
	})
}
