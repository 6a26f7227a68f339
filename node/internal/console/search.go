package console

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// readSearch returns what the text of the search field may mean: a known id, or else some transaction names. If it finds
// neither, the response has the id only if the text could be one.
func readSearch(ctx context.Context, c *client.Client, r *http.Request) (any, error) {
	text := r.FormValue("text")
	id := text
	if fsm.CheckID("", text) != nil {
		id = ""
	}

	// Without a leader these calls fail, and the id's own page then says why.
	ctx, cancel := context.WithTimeout(ctx, 3*probeTimeout)
	defer cancel()
	if id != "" {
		if e, err := explain.Transaction(ctx, c, id, false); err != nil || e.State != explain.Unknown || len(e.Timeline) > 0 {
			return object{"id": id, "names": []string{}}, nil
		}
	}

	names := namesLike(ctx, c, rpc.ShortName(text))
	if len(names) > 0 {
		id = ""
	}
	return object{"id": id, "names": names}, nil
}

// namesLike returns text if it is a name, or else the recent names that contain it, in any case.
func namesLike(ctx context.Context, c *client.Client, text string) []string {
	names := []string{}
	recent, _ := explain.ListNames(ctx, c)
	for _, n := range recent {
		if strings.Contains(strings.ToLower(n.Name), strings.ToLower(text)) {
			names = append(names, n.Name)
		}
	}
	if slices.Contains(names, text) {
		return []string{text}
	}

	// A new leader knows the earlier names only from the log.
	if logged, _ := c.List(ctx, &pb.ListRequest{Name: text, Limit: 1}); text != "" && len(logged.GetTransactions()) > 0 {
		return []string{text}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
