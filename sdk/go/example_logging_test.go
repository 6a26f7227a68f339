package concordat_test

import (
	"context"
	"log/slog"
	"os"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// withTransaction adds the transaction's id to each record that is logged with a context.
type withTransaction struct{ slog.Handler }

func (h withTransaction) Handle(ctx context.Context, record slog.Record) error {
	if id := concordat.CurrentID(ctx); id != "" {
		record = record.Clone()
		record.Add("transaction", id)
	}
	return h.Handler.Handle(ctx, record)
}

func (h withTransaction) WithAttrs(attrs []slog.Attr) slog.Handler {
	return withTransaction{h.Handler.WithAttrs(attrs)}
}

func (h withTransaction) WithGroup(name string) slog.Handler {
	return withTransaction{h.Handler.WithGroup(name)}
}

// This example puts the transaction's id into an application's logs. It works in callers and in services.
func ExampleCurrentID() {
	handler := slog.NewTextHandler(os.Stdout, &slog.HandlerOptions{ReplaceAttr: withoutTime})
	logger := slog.New(withTransaction{handler}).With("app", "shop")

	client := concordat.NewTestClient(concordat.TestConfig{})
	_, err := client.Transaction(context.Background(), func(ctx context.Context) error {
		logger.InfoContext(ctx, "booking")
		return nil
	}, concordat.WithID("order-7"))
	logger.Info("done", "error", err)

	// Output:
	// level=INFO msg=booking app=shop transaction=order-7
	// level=INFO msg=done app=shop error=<nil>
}

// withoutTime keeps the example's output constant.
func withoutTime(_ []string, attr slog.Attr) slog.Attr {
	if attr.Key == slog.TimeKey {
		return slog.Attr{}
	}
	return attr
}
