// Package concordatgin lets the handlers of gin take part in the transactions of package concordat.
//
//	router := gin.Default()
//	router.Use(concordatgin.ReportErrors)
//	http.ListenAndServe(":8080", service.Middleware(router))
//
// Pass c.Request.Context() to statements and calls, not c.
package concordatgin

import (
	"net/http"

	"github.com/gin-gonic/gin"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// ReportErrors is a middleware that rolls a request back after a panic or c.Error. gin keeps a successful status if the
// handler fails after it has written one, so the middleware of package concordat cannot see that failure by itself.
//
// Add it before the routes, and after the recovery. If a recovery comes later, a panic counts only if that recovery calls
// c.Error or sets a status of 400 or more, as gin's own does.
func ReportErrors(c *gin.Context) {
	ctx := c.Request.Context()
	failed := concordat.WatchHandler(ctx, c.FullPath())
	if concordat.InTransaction(ctx) {
		c.Writer = watchedWriter{c.Writer, failed}
	}

	returned := false
	defer func() {
		if !returned || len(c.Errors) > 0 {
			failed()
		}
	}()
	c.Next()
	returned = true
}

// watchedWriter reports an error status that comes too late to be sent.
type watchedWriter struct {
	gin.ResponseWriter
	failed func()
}

func (w watchedWriter) WriteHeader(status int) {
	if status >= http.StatusBadRequest && w.Written() {
		w.failed()
	}
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w watchedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
