package client

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

type memberKey struct{}

// WithMember returns a context whose requests accept a response only from the given member, identified by its key.
// Use it to compare the members' responses. If the member's address is not among the client's, or does not respond,
// the request may also be sent to the addresses that the user chose, so it must be safe to repeat.
// WithMember has no effect on [Client.Refresh] or on a Unix socket.
func WithMember(ctx context.Context, member api.Endpoint) context.Context {
	return context.WithValue(ctx, memberKey{}, member)
}

// roundFor returns a round, that is, one pass of call over the addresses. [WithMember] may restrict it to one member.
func (c *Client) roundFor(ctx context.Context, call *call, response any, isSecondRound bool) *round {
	addresses := c.Addresses()
	member, ok := ctx.Value(memberKey{}).(api.Endpoint)
	if !ok || c.socket != "" {
		return c.newRound(call, addresses, response, isSecondRound)
	}
	if slices.Contains(addresses, member.Address) {
		// A tunnel may lead to another node, which would perform the request, so the member's own address comes first.
		addresses = append([]string{member.Address}, c.tunnelsTo(member)...)
	} else {
		addresses = append(addresses, member.Address)
	}
	r := c.newRound(call, addresses, response, isSecondRound)
	r.onlyMember = &member
	return r
}

// tunnelsTo returns the addresses that the user chose, any of which may lead to member, unless they include its own.
func (c *Client) tunnelsTo(member api.Endpoint) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.Contains(c.givenAddresses, member.Address) {
		return nil
	}
	return slices.Clone(c.givenAddresses)
}

// checkServer returns an error unless the server presented the key of r.onlyMember, which must not be nil.
func (r *round) checkServer(shown Fingerprint) error {
	if !strings.EqualFold(shown.String(), r.onlyMember.Fingerprint) {
		return fmt.Errorf("the node that responded is not %s: check that member's address in the cluster file",
			r.onlyMember.Name)
	}
	return nil
}
