package client

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	dialTimeout = 5 * time.Second
	// probeDelay is how long a request waits for its answer before its node is asked for a sign
	// of life. A node that is not busy gives one within the same time.
	probeDelay = time.Second
	// probeTimeout is how long a sign of life may take, and the pause before the next one is
	// asked for. It is also how long a connection may go without an acknowledgement.
	probeTimeout = 5 * time.Second
)

// unresponsiveError means that a node gave no sign of life, though it may accept connections.
type unresponsiveError struct {
	timeout time.Duration
	cause   error
}

func (e *unresponsiveError) Error() string {
	return fmt.Sprintf("stands still: no sign of life in %v: %v", words.Duration(e.timeout), e.cause)
}
func (e *unresponsiveError) Unwrap() error { return e.cause }

// requestHooks is called about the progress of a request before there is an answer.
type requestHooks struct {
	connected func() // from then on the request may reach the node
	probeLate func() // the node gave no sign of life soon
	// expects, if set, gets the time until the answer when the node says that it will take long.
	gotEstimate func(time.Duration)
	// notForwarded, if set, is called if the answer has api.HeaderNotPassedOn.
	notForwarded func()
	// shown, if set, gets the fingerprint of the server that answers.
	serverKey *Fingerprint
	// repeated says that the request was sent before.
	repeated bool
	// noRetry says that it is not sent to this address again.
	noRetry bool
}

// handleInterim takes the header of an answer with a status below 200.
func (w requestHooks) handleInterim(head http.Header) {
	seconds, err := strconv.ParseFloat(head.Get(api.HeaderExpected), 64)
	if err == nil && w.gotEstimate != nil && seconds > 0 && seconds < 1e6 {
		w.gotEstimate(time.Duration(seconds * float64(time.Second)))
	}
}

// whileAlive returns a context that lasts while a request's node gives signs of life. Without them, an
// answer that takes long could not be told from a stopped process or a machine that went
// away. HTTP/2 has pings for that, but makes a signature half as expensive again for a node.
// So requests go over HTTP/1.1, and signs of life over a connection of their own.
func (c *Client) whileAlive(req *http.Request, probeLate func()) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(req.Context())
	watch := time.AfterFunc(c.probeDelay, func() {
		for ctx.Err() == nil {
			late := time.AfterFunc(c.probeDelay, probeLate)
			err := c.awaitAlive(ctx, req)
			late.Stop()
			if err != nil {
				cancel(&unresponsiveError{c.probeTimeout, err})
			}
			select {
			case <-time.After(c.probeTimeout):
			case <-ctx.Done():
			}
		}
	})
	return ctx, func() {
		watch.Stop()
		cancel(nil)
	}
}

// awaitAlive waits for a sign of life from a request's node. It asks again after an error, which
// may only mean that the node has as many connections as it accepts.
func (c *Client) awaitAlive(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	var lastErr error
	for ctx.Err() == nil {
		// There is one question at a time, and its answer serves all requests that wait for
		// the node. So it must not end with the request that started it.
		results := c.probeGroup.DoChan(req.URL.Host, func() (any, error) {
			return nil, c.sendProbe(context.WithoutCancel(ctx), req)
		})
		select {
		case result := <-results:
			if lastErr = result.Err; lastErr == nil {
				return nil
			}
		case <-ctx.Done():
		}
	}
	return cmp.Or(lastErr, ctx.Err())
}

// sendProbe asks a request's node once whether its process runs. After an error it returns
// only when the next question is due.
func (c *Client) sendProbe(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	next := time.After(c.probeDelay)
	probeURL := *req.URL
	probeURL.Path, probeURL.RawQuery = c.routes[api.HealthAlive].Path, ""
	probe, err := http.NewRequestWithContext(ctx, http.MethodGet, probeURL.String(), nil)
	if err != nil {
		return err
	}
	resp, err := c.probe.Do(probe)
	if err != nil {
		<-next
		return err
	}
	return resp.Body.Close()
}
