package main

import (
	"context"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// startListingSessions asks in the background what is running. The function that it returns waits for the answer, and adds it to
// a page of 'tx list'. A failure is only a warning, because the page must be shown without a leader.
func startListingSessions(ctx context.Context, c *client.Client, req *pb.SessionsRequest) (add func(*output)) {
	var list explain.Sessions
	failure := make(chan error, 1)
	go func() {
		var err error
		list, err = explain.ListSessions(ctx, c, req)
		failure <- err
	}()

	return func(page *output) {
		if err := <-failure; err != nil {
			page.note.line("concordat: warning: cannot list what is running in the databases: %s", rpc.FromError(err).Message)
			return
		}

		page.value.(object)["running"] = list
		if len(list.Sessions) > 0 {
			appendSessions(page.text.line("\nRunning in the databases"), list.Sessions)
		}
		for _, u := range list.Unlisted {
			page.note.line("concordat: warning: cannot list what is running at %s%s", u.Participant, explain.IfSet(": %s", u.Problem))
		}
		if list.More {
			page.note.line("More sessions are running: raise --limit, or use --participant.")
		}
	}
}

func appendSessions(t *text, list []explain.Session) {
	t.header("PARTICIPANT", "SESSION", "STATE", "AGE", "TRANSACTION", "CALLER", "WAITING", "WAITS FOR")
	for _, s := range list {
		waiting := ""
		if s.WaitSeconds != nil {
			waiting = explain.SecondsText(*s.WaitSeconds)
		}
		t.row(s.Participant, s.Session, s.State, explain.SecondsText(s.Seconds), s.Transaction(), s.Caller, waiting, s.WaitsForText())
	}
}
