// This program runs the Go library's scanner. An overlay places it within that module, whose internals it imports.
package main

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<30)
	for lines.Scan() {
		fields := strings.Split(lines.Text(), "\t")
		text, err := base64.StdEncoding.DecodeString(fields[2])
		if err != nil {
			log.Fatal(err)
		}
		syntax := branch.PostgresSyntax
		if fields[0] == "mysql" {
			syntax = branch.MySQLSyntax
		}

		start := time.Now()
		var traits sqltext.Traits
		if mode, sql := fields[1], (sqltext.SQL{Text: string(text)}); mode == "?" {
			traits = sqltext.Analyze(syntax, sql)
		} else {
			traits = sqltext.AnalyzeInMode(syntax, mode, sql)
		}
		elapsed := time.Since(start)
		fmt.Println(elapsed.Nanoseconds(), strings.Join(findings(traits), " "))
	}
}

func findings(t sqltext.Traits) (words []string) {
	for word, has := range map[string]bool{
		"control": t.Control, "notify": t.Notify, "session-lock": t.SessionLock, "write": t.Write, "session": t.Session,
		"own-wait": t.OwnWait, "default-wait": t.DefaultWait, "advisory-lock": t.AdvisoryLock, "advisory-unlock": t.AdvisoryUnlock,
		"reads-id": t.ReadsID, "reads-sequence": t.ReadsSequence, "generates-id": t.GeneratesID, "reads-diagnostics": t.ReadsDiagnostics,
		"local=?": t.UnknownSetting, "session=?": t.UnknownSessionSetting, "plain-read": t.PlainRead, "needs-mode": t.NeedsMode,
	} {
		if has {
			words = append(words, word)
		}
	}
	for _, name := range t.LocalSettings {
		words = append(words, "local="+name)
	}
	for _, name := range t.SessionSettings {
		words = append(words, "session="+name)
	}
	for _, access := range t.Accesses {
		words = append(words, "access="+string(access))
	}
	return words
}
