package request

import (
	"context"
	"fmt"
	"reflect"
	"sync"
)

// routingContext records the values that a pool reads while it hands out a connection. A connector or hook may choose a
// tenant from them. A branch takes only one connection, so later work with other values would reach the wrong tenant.
type routingContext struct {
	context.Context

	mu   sync.Mutex
	keys []any
}

func (c *routingContext) Value(key any) any {
	c.mu.Lock()
	c.keys = append(c.keys, key)
	c.mu.Unlock()

	return c.Context.Value(key)
}

// keysRead returns the keys so far.
func (c *routingContext) keysRead() []any {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.keys
}

// checkRouting fails the run if the pool might have handed out another kind of connection for ctx.
func (b *Branch) checkRouting(ctx context.Context) error {
	for _, key := range b.routingKeys {
		then, now := b.connectCtx.Value(key), ctx.Value(key)
		if b.pool.RepeatsHook && now != nil { // the hook overwrites what it has set
			continue
		}

		if (isIdentifier(then) || isIdentifier(now)) && !reflect.DeepEqual(then, now) {
			return b.r.Fail(RollbackOnly(fmt.Sprintf("the pool sets up its connections from a value of the context (key %T), which has changed "+
				"since the request took its one connection; use one value in a request, or set the tenant with SET LOCAL", key), nil))
		}
	}
	return nil
}

// isIdentifier accepts strings, integers and UUIDs. Drivers also read spans, loggers and cancellations from a context,
// which differ between statements without harm.
func isIdentifier(value any) bool {
	v := reflect.ValueOf(value)
	return v.Kind() == reflect.String || v.Kind() == reflect.Array || v.CanInt() || v.CanUint()
}
