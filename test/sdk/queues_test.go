package sdk

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// jobQueues has the files of the test applications that docs/guides/job-queues.md quotes, by the tag of a code block.
var jobQueues = map[string][]string{
	"go":     {"go/orders.go"},
	"java":   {"java/src/main/java/app/Orders.java"},
	"python": {"python/orders/tasks.py", "python/orders/migrations/0001_poll.py"},
	"sh":     {"python/orders/tasks.py"},
	"ts":     {"typescript/orders.ts"},
}

// TestJobQueueGuide checks that the guide shows the code that jobQueueCase runs.
func TestJobQueueGuide(t *testing.T) {
	read := func(parts ...string) string {
		text, err := os.ReadFile(filepath.Join(Root(), filepath.Join(parts...)))
		must(t, err)
		return string(text)
	}

	// The package messages tests the rest of the page.
	queues, _, _ := strings.Cut(read("docs/guides/job-queues.md"), "\n## Message brokers")

	shown := map[string]bool{}
	for _, block := range regexp.MustCompile("(?s)```(\\w+)\n(.*?)\n```").FindAllStringSubmatch(queues, -1) {
		tag := block[1]
		code := strings.TrimPrefix(block[2], "python manage.py ")
		var tested string
		for _, file := range jobQueues[tag] {
			tested += read("test/sdk/apps", file)
		}

		// A Java class goes on after the part that the guide shows.
		if shown[tag] = true; !strings.Contains(tested, strings.TrimSuffix(code, "}")) {
			t.Errorf("this code of the guide is not in %v:\n%s", jobQueues[tag], code)
		}
	}
	if len(shown) != len(jobQueues) {
		t.Errorf("the guide has code only in %v", shown)
	}
}
