package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// printAllPages prints each page of a list as it arrives, so a table's columns are aligned within each page. Each page
// has its own deadline, because a busy node pauses between lists.
func (a *app) printAllPages(ctx context.Context, c *client.Client, req *pb.ListRequest) error {
	req.Limit = maxPage
	for printed := 0; ; {
		pageCtx, cancel := context.WithTimeout(ctx, a.deadline)
		page, err := c.List(pageCtx, req)
		cancel()
		if err != nil {
			return err
		}

		out := pageOutput(page)
		isLast := page.GetNext() == "" || page.GetNext() == req.GetAfter()
		switch {
		case a.format == formatJSON && (printed > 0 || !isLast):
			err = continueDocument(a.stdout, out.lines, printed == 0, isLast, page.GetIndex())
		case a.format == formatTable && printed > 0:
			err = a.print(&output{text: out.text.withoutHeader()}, nil)
		default:
			err = a.print(out, nil)
		}
		if err != nil || isLast {
			return err
		}
		printed += len(out.lines)
		req.After = page.GetNext()
	}
}

// continueDocument writes one page's part of a JSON document that has the fields of a single page.
func continueDocument(w io.Writer, items []any, isFirst, isLast bool, index uint64) error {
	var part bytes.Buffer
	encoder := json.NewEncoder(&part)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("    ", "  ")
	for i, item := range items {
		if isFirst && i == 0 {
			part.WriteString("{\n  \"transactions\": [\n    ")
		} else {
			part.WriteString(",\n    ")
		}
		if err := encoder.Encode(item); err != nil {
			return err
		}
		part.Truncate(part.Len() - len("\n"))
	}
	if isLast {
		fmt.Fprintf(&part, "\n  ],\n  \"index\": %q,\n  \"more\": false,\n  \"next\": \"\"\n}\n", count(index))
	}
	_, err := part.WriteTo(w)
	return err
}
