// Package textfile reads the text files that people write, whichever editor or shell has saved them.
package textfile

import (
	"fmt"
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxBytes is the limit for settings, certificates and passwords. It is far above a system's whole list of CAs.
const MaxBytes = 16 << 20

// Read returns the text of r, which may have up to limit bytes once it is decoded. It removes a byte order mark, and
// converts text with the mark of UTF-16 to UTF-8. Other bytes are returned unchanged.
func Read(r io.Reader, limit int64) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(r, unicode.BOMOverride(transform.Nop)), limit+1))
	if int64(len(text)) > limit {
		return nil, fmt.Errorf("the text must not exceed %d bytes", limit)
	}
	return text, err
}

// ReadFile is Read for a file. An error is an *os.PathError, so errors.Unwrap leaves out a path that may be a secret.
func ReadFile(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	text, err := Read(file, limit)
	if _, hasPath := err.(*os.PathError); err != nil && !hasPath {
		err = &os.PathError{Op: "read", Path: path, Err: err}
	}
	return text, err
}
