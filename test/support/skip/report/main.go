// Report prints the tests that were skipped. Run it at the top of the repository, with the file that TEST_SKIPPED named.
package main

import (
	"fmt"
	"log"
	"os"

	"github.com/concordat-tx/concordat/test/support/skip"
)

func main() {
	root, err := os.Getwd()
	if err != nil || len(os.Args) != 2 {
		log.Fatal("usage: report FILE")
	}
	text, err := skip.Report(root, os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	fmt.Print(text)
}
