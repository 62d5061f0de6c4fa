package trust

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
)

// Caller is the owner of a key that asks for something.
type Caller struct {
	Fingerprint string
	Role        string // "operator", "the program of node" or "client"; empty if nobody is known to have the key
	Name        string
	Source      string // the node that gave the name; empty if the name is from the cluster file
}

func (c Caller) String() string {
	switch {
	case c.Role == "":
		return "NOBODY IN YOUR CLUSTER FILE, " + c.Fingerprint
	case c.Source != "":
		return fmt.Sprintf("%s %s (according to %s), %s", c.Role, c.Name, c.Source, c.Fingerprint)
	}
	return fmt.Sprintf("%s %s, %s", c.Role, c.Name, c.Fingerprint)
}

// LookupCaller names a key: an operator's or a node's by the cluster file, and a client's as a node lists it.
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
	if resp, err := s.Client.Do(ctx, api.ClientList, nil, &list); err == nil {
		for _, c := range list.Clients {
			if c.Fingerprint == fingerprint {
				return Caller{Fingerprint: fingerprint, Role: "client", Name: c.Name, Source: s.describeSource(resp.Node)}
			}
		}
	} else if errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return s.lookupRequester(ctx, fingerprint)
	}
	return Caller{Fingerprint: fingerprint}
}

// describeSource names the node with this ID, which an answer gives as its own.
func (s *Store) describeSource(id string) string {
	for _, m := range s.Members() {
		if m.ID == id {
			return "node " + m.Name
		}
	}
	return "the node that answered"
}

// lookupRequester finds a client among those who asked for a ceremony. An approver may not list clients.
func (s *Store) lookupRequester(ctx context.Context, fingerprint string) Caller {
	var list api.Ceremonies
	if resp, err := s.Client.Do(ctx, api.CeremonyList, api.CeremonyListQuery{Limit: api.MaxPage}, &list); err == nil {
		for _, c := range list.Ceremonies {
			if by := c.AskedBy; by != nil && by.Fingerprint == fingerprint && by.Role == "client" {
				return Caller{Fingerprint: fingerprint, Role: "client", Name: by.Name, Source: s.describeSource(resp.Node)}
			}
		}
	}
	return Caller{Fingerprint: fingerprint}
}
