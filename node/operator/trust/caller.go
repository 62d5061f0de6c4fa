package trust

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
)

// Caller identifies the owner of the key that made a request.
type Caller struct {
	Fingerprint string
	Role        string // "operator", "the program of node" or "client"; empty if the key is unknown
	Name        string
	Source      string // the node that reported the name; empty if the name is from the cluster file
}

// String describes the caller for a person, and points out a name that only a node has vouched for.
func (c Caller) String() string {
	switch {
	case c.Role == "":
		return "NOBODY IN YOUR CLUSTER FILE, " + c.Fingerprint
	case c.Source != "":
		return fmt.Sprintf("%s %s (according to %s), %s", c.Role, c.Name, c.Source, c.Fingerprint)
	}
	return fmt.Sprintf("%s %s, %s", c.Role, c.Name, c.Fingerprint)
}

// LookupCaller identifies the owner of a key. It finds operators and members in the cluster file, after
// refreshing the operators, and queries a node for clients. If the key is not found, possibly because a
// request failed, only the result's Fingerprint is set.
func (s *Store) LookupCaller(ctx context.Context, fingerprint string) Caller {
	if set, err := s.RefreshOperators(ctx); err == nil {
		for _, o := range set.Operators {
			if o.Fingerprint().String() == fingerprint {
				return Caller{Fingerprint: fingerprint, Role: "operator", Name: o.Name}
			}
		}
	}
	for _, m := range s.Members() {
		if m.Fingerprint == fingerprint {
			return Caller{Fingerprint: fingerprint, Role: "the program of node", Name: m.Name}
		}
	}

	var list api.Clients
	resp, err := s.Client.Do(ctx, api.ClientList, nil, &list)
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return s.lookupRequester(ctx, fingerprint)
	} else if err != nil {
		return Caller{Fingerprint: fingerprint}
	}
	for _, c := range list.Clients {
		if c.Fingerprint == fingerprint {
			return Caller{Fingerprint: fingerprint, Role: "client", Name: c.Name, Source: s.describeSource(resp.Node)}
		}
	}
	return Caller{Fingerprint: fingerprint}
}

// describeSource returns the Caller.Source for a response that claims to come from the node with this ID.
func (s *Store) describeSource(id string) string {
	for _, m := range s.Members() {
		if m.ID == id {
			return "node " + m.Name
		}
	}
	return "the node that responded"
}

// lookupRequester searches for a client among the requesters of one page of ceremonies. It is the fallback
// for approvers, who are not authorised to list clients.
func (s *Store) lookupRequester(ctx context.Context, fingerprint string) Caller {
	var list api.Ceremonies
	if resp, err := s.Client.Do(ctx, api.CeremonyList, api.CeremonyListQuery{Limit: api.MaxPage}, &list); err == nil {
		for _, c := range list.Ceremonies {
			if by := c.AskedBy; by != nil && by.Fingerprint == fingerprint && by.Role == "client" {
				return Caller{Fingerprint: fingerprint, Role: "client", Name: by.Name,
					Source: s.describeSource(resp.Node)}
			}
		}
	}
	return Caller{Fingerprint: fingerprint}
}
