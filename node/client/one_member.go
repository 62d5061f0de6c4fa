package client

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

type memberKey struct{}

// WithMember returns a context under which only the answer of one member counts, which is identified by its key. Use
// it to compare what the members say. If the client lacks the member's address, as behind tunnels, the request goes to
// its other addresses too, so it must be safe to repeat. It has no effect on [Client.Refresh] or on a socket.
func WithMember(ctx context.Context, member api.Endpoint) context.Context {
	return context.WithValue(ctx, memberKey{}, member)
}

// roundFor returns the round for a request, which [WithMember] may restrict.
func (c *Client) roundFor(ctx context.Context, call *call, response any, again bool) *round {
	addresses := c.Addresses()
	member, ok := ctx.Value(memberKey{}).(api.Endpoint)
	if !ok || c.socket != "" {
		return c.newRound(call, addresses, response, again)
	}
	if slices.Contains(addresses, member.Address) {
		addresses = nil
	}
	r := c.newRound(call, append(addresses, member.Address), response, again)
	r.only = &member
	return r
}

// checkServer returns an error if the round is for one member, and another key has answered.
func (r *round) checkServer(shown Fingerprint) error {
	if shown.String() != r.only.Fingerprint {
		return fmt.Errorf("the node that answers is not %s", r.only.Name)
	}
	return nil
}
