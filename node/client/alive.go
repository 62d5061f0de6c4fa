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
	// silence is how long a request waits for its answer before its node is asked for a sign
	// of life. A node that is not busy gives one within the same time.
	silence = time.Second
	// aliveTimeout is how long a sign of life may take, and the pause before the next one is
	// asked for. It is also how long a connection may go without an acknowledgement.
	aliveTimeout = 5 * time.Second
)

// silentError means that a node gave no sign of life, though it may accept connections.
type silentError struct {
	aliveTimeout time.Duration
	cause        error
}

func (e *silentError) Error() string {
	return fmt.Sprintf("stands still: no sign of life in %v: %v", words.Duration(e.aliveTimeout), e.cause)
}
func (e *silentError) Unwrap() error { return e.cause }

// watcher is called about the progress of a request before there is an answer.
type watcher struct {
	connected func() // from then on the request may reach the node
	quiet     func() // the node gave no sign of life soon
	// expects, if set, gets the time until the answer when the node says that it will take long.
	expects func(time.Duration)
	// notPassedOn, if set, is called if the answer has api.HeaderNotPassedOn.
	notPassedOn func()
	// shown, if set, gets the fingerprint of the server that answers.
	shown *Fingerprint
	// repeated says that the request was sent before.
	repeated bool
	// once says that it is not sent to this address again.
	once bool
}

// interim takes the header of an answer with a status below 200.
func (w watcher) interim(head http.Header) {
	seconds, err := strconv.ParseFloat(head.Get(api.HeaderExpected), 64)
	if err == nil && w.expects != nil && seconds > 0 && seconds < 1e6 {
		w.expects(time.Duration(seconds * float64(time.Second)))
	}
}

// whileAlive returns a context that lasts while a request's node gives signs of life. Without them, an
// answer that takes long could not be told from a stopped process or a machine that went
// away. HTTP/2 has pings for that, but makes a signature half as expensive again for a node.
// So requests go over HTTP/1.1, and signs of life over a connection of their own.
func (c *Client) whileAlive(req *http.Request, quiet func()) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(req.Context())
	watch := time.AfterFunc(c.silence, func() {
		for ctx.Err() == nil {
			late := time.AfterFunc(c.silence, quiet)
			err := c.alive(ctx, req)
			late.Stop()
			if err != nil {
				cancel(&silentError{c.aliveTimeout, err})
			}
			select {
			case <-time.After(c.aliveTimeout):
			case <-ctx.Done():
			}
		}
	})
	return ctx, func() {
		watch.Stop()
		cancel(nil)
	}
}

// alive waits for a sign of life from a request's node. It asks again after an error, which
// may only mean that the node has as many connections as it accepts.
func (c *Client) alive(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.aliveTimeout)
	defer cancel()
	var refused error
	for ctx.Err() == nil {
		// There is one question at a time, and its answer serves all requests that wait for
		// the node. So it must not end with the request that started it.
		asked := c.asking.DoChan(req.URL.Host, func() (any, error) {
			return nil, c.askAlive(context.WithoutCancel(ctx), req)
		})
		select {
		case answer := <-asked:
			if refused = answer.Err; refused == nil {
				return nil
			}
		case <-ctx.Done():
		}
	}
	return cmp.Or(refused, ctx.Err())
}

// askAlive asks a request's node once whether its process runs. After an error it returns
// only when the next question is due.
func (c *Client) askAlive(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.aliveTimeout)
	defer cancel()
	next := time.After(c.silence)
	at := *req.URL
	at.Path, at.RawQuery = c.routes[api.HealthAlive].Path, ""
	question, err := http.NewRequestWithContext(ctx, http.MethodGet, at.String(), nil)
	if err != nil {
		return err
	}
	answer, err := c.probe.Do(question)
	if err != nil {
		<-next
		return err
	}
	return answer.Body.Close()
}
