package request

import (
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// Call is a call to a service that is in progress.
type Call struct {
	Header header.Signed

	r      *Request
	effect effect
}

// Call begins a call, which must be ended. It returns nil in test mode, where calls take no part.
func (r *Request) Call() (c *Call, err error) {
	err = r.change(func() error {
		if r.config.Test {
			return nil
		}
		if len(r.config.Keys) == 0 {
			r.failure = RollbackOnly("a call needs a signing key; set Config.SigningKeys or "+header.KeysVariable+", which 'concordat dev' prints", nil)
			return r.failure
		}

		run := r.config.Run
		run.Timeout = time.Until(r.deadline)
		c = &Call{Header: r.config.Keys.Sign(run), r: r}

		r.addEffect(&c.effect)
		r.calls++
		r.sum.Exposed = true
		return nil
	})
	return c, err
}

// End records the response: its status, or 0 if there is none, and the values of its receipts header. It returns the
// error that must replace the response. describe names the call and its status for such an error.
func (c *Call) End(status int, values []string, describe func() string) (err error) {
	r := c.r
	receipts, failure := c.read(status, values)

	// The call counts as in progress until its failure is recorded, so that no prepare slips in between.
	switch {
	case failure == nil:
	case failure.Kind == ErrConflict: // the application gets the response
		_ = r.Fail(failure)
	default:
		failure.Message += " (" + describe() + ")"
		err = r.Fail(failure)
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls--
	r.lastActive = time.Now()
	c.effect.hasBranches = len(receipts) > 0
	for _, receipt := range receipts {
		if !slices.Contains(r.sum.Receipts, receipt) {
			r.sum.Receipts = append(r.sum.Receipts, receipt)
		}
	}
	return err
}

// read returns the receipts of a response, or the failure that it causes.
func (c *Call) read(status int, values []string) ([]string, *Failure) {
	text := c.Header.VerifyResponse(values)
	words := strings.Split(text, " ")
	count, receipts := words[0], words[1:]
	invalid := func(receipt string) bool {
		_, ok := header.ParseReceipt(receipt, c.r.name())
		return !ok
	}

	switch {
	case words[0] == "failed":
		return nil, parseFailure(text)
	case status == http.StatusForbidden && slices.Equal(values, []string{header.Refused}):
		return nil, RollbackOnly("the service has refused to join the transaction", nil)
	case !succeeded(status), moved(status) && text == "", text == "none":
		return nil, nil
	case 1 <= len(receipts) && len(receipts) <= MaxReceipts && count == strconv.Itoa(len(receipts)) && !slices.ContainsFunc(receipts, invalid):
		return receipts, nil
	}
	return nil, &Failure{Kind: ErrMissingReceipt, Message: "the response has no valid Concordat-Receipts, so its work may have been committed alone; " +
		"put the middleware around the service's router, or make the call with concordat.Local"}
}

func succeeded(status int) bool { return 0 < status && status < http.StatusBadRequest }

// moved reports whether a status says that nothing was done, and that the request belongs elsewhere.
func moved(status int) bool {
	return status == http.StatusMovedPermanently || status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}
