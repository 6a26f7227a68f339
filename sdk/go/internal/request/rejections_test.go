package request

import (
	"fmt"
	"log"
	"strings"
	"testing"
	"time"
)

func TestRejectionLogIsBounded(t *testing.T) {
	var out strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&out)

	var rejections rejectionLog
	for minute := 1; minute <= 2; minute++ {
		for i := range 100 {
			rejections.add("POST", fmt.Sprint("/orders/", i/2, "\n", strings.Repeat("x", 10000)))
		}
		if lines := strings.Count(out.String(), "\n"); lines != 10*minute || out.Len() > 1000*lines {
			t.Fatalf("got %d lines and %d bytes in %d minutes", lines, out.Len(), minute)
		}
		if n := strings.Count(out.String(), "POST /orders/0"); n != minute {
			t.Fatalf("one path was logged %d times in %d minutes", n, minute)
		}
		rejections.since = rejections.since.Add(-time.Minute)
	}
}
