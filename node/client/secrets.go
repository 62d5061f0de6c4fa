package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"

	"github.com/keycustodian/keycustodian/node/api"
)

// Enter sends secrets, such as a PIN, to the named route. It works only on a Unix socket. The caller is responsible
// for wiping the secrets.
//
// Enter never retries, because a wrong PIN that is sent twice uses up two attempts. After any error other than an
// *[UnreachableError], check the node's state before you try again.
func (c *Client) Enter(ctx context.Context, name string, response any, secrets ...[]byte) (Answer, error) {
	return traced(ctx, name, response, func() (Answer, error) { return c.enterUntraced(ctx, name, response, secrets) })
}

func (c *Client) enterUntraced(ctx context.Context, name string, response any, secrets [][]byte) (Answer, error) {
	if c.socket == "" {
		return Answer{}, errors.New(
			"client: secrets can only be entered through the node's own socket: the address must be unix:/path")
	}
	route, ok := c.routes[name]
	if !ok || len(route.Secrets) != len(secrets) || len(secrets) == 0 {
		return Answer{}, fmt.Errorf("client: %s: no such route for %d secrets: "+
			"check the route's name and its number of secrets in api.Route.Secrets", name, len(secrets))
	}
	body, err := api.EncodeSecrets(secrets...)
	if err != nil {
		return Answer{}, err
	}
	reader := &secretBody{rest: body, all: body}
	defer reader.wipe()
	call, err := newCall(ctx, route, nil)
	if err != nil {
		return Answer{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()

	// net/http cannot resend this body, because it can rewind only the reader types that it knows.
	req, err := http.NewRequestWithContext(ctx, route.Method, c.url("", call), reader)
	if err != nil {
		return Answer{}, err
	}
	req.ContentLength = int64(len(body))
	req.Header.Set("Content-Type", api.TypeSecrets)
	// send calls probeLate, which must not be nil, if the node is slow to respond to a liveness probe. There is no
	// other node to try, so the hook does nothing.
	answer, content, err := c.send(req, call, nil, requestHooks{probeLate: func() {}, probes: &probeStatus{}})
	if err == nil {
		err = call.parse(content, response)
	}
	var apiErr *api.Error
	switch {
	case err == nil || errors.As(err, &apiErr): // the node has responded
	case call.outcomeUnknown.Load(): // the request may have reached the node
		err = fmt.Errorf("client: it is unknown whether the node accepted the secrets: %w; "+
			"check the node's status before you enter them again", err)
	default:
		err = &UnreachableError{Tries: []error{err}}
	}
	return answer, err
}

// secretBody is a request body that can be read once and then wiped. It needs a mutex because, after an early
// response, net/http may still be reading the body when it is wiped.
type secretBody struct {
	mu        sync.Mutex
	rest, all []byte // rest is the unread part of all
}

func (b *secretBody) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.rest) == 0 {
		return 0, io.EOF
	}
	n := copy(p, b.rest)
	b.rest = b.rest[n:]
	return n, nil
}

func (b *secretBody) wipe() {
	b.mu.Lock()
	defer b.mu.Unlock()
	clear(b.all)
	b.rest = nil
}
