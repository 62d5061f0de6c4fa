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

// Enter sends secrets once, over a socket, to a route that takes them. A wrong PIN that is
// sent twice counts as two wrong PINs. So after any failure but an *[UnreachableError] the
// caller first asks the node for its state, before it tries again. The caller wipes the
// secrets.
func (c *Client) Enter(ctx context.Context, name string, response any, secrets ...[]byte) (Answer, error) {
	return traced(ctx, name, response, func() (Answer, error) { return c.enterUntraced(ctx, name, response, secrets) })
}

func (c *Client) enterUntraced(ctx context.Context, name string, response any, secrets [][]byte) (Answer, error) {
	route, ok := c.routes[name]
	if !ok || len(route.Secrets) != len(secrets) || len(secrets) == 0 {
		return Answer{}, fmt.Errorf("client: %s: no such route for %d secrets", name, len(secrets))
	}
	if c.socket == "" {
		return Answer{}, errors.New("client: secrets are entered on the node's own socket: the address must be unix:/path")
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
	// net/http cannot send this body again, because it does not know the reader's type.
	req, err := http.NewRequestWithContext(ctx, route.Method, c.url("", call), reader)
	if err != nil {
		return Answer{}, err
	}
	req.ContentLength = int64(len(body))
	req.Header.Set("Content-Type", api.TypeSecrets)
	answer, content, err := c.send(req, call, nil, requestHooks{probeLate: func() {}})
	if err == nil {
		err = call.parse(content, response)
	}
	var apiErr *api.Error
	switch {
	case err == nil || errors.As(err, &apiErr):
	case call.outcomeUnknown.Load():
		err = fmt.Errorf("client: it is unknown whether the node accepted the secrets: %w", err)
	default:
		err = &UnreachableError{Tries: []error{err}}
	}
	return answer, err
}

// secretBody is a body that can be read once, and is then wiped. net/http may still be reading it
// then, since it does not wait for the end of the body where an answer comes early.
type secretBody struct {
	mu        sync.Mutex
	rest, all []byte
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
