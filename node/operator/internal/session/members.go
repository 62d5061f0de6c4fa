package session

import (
	"context"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// FindMember finds a pinned member.
func (s *Session) FindMember(name string) (api.Endpoint, error) {
	return trust.FindMember(s.Trust.Members(), name)
}

// FindMembers finds distinct pinned members, and returns their IDs too.
func (s *Session) FindMembers(names []string) (members []api.Endpoint, ids []string, err error) {
	for _, name := range names {
		m, err := s.FindMember(name)
		if err != nil {
			return nil, nil, err
		}
		if slices.Contains(members, m) {
			return nil, nil, Invalidf("%s is named twice", m.Name)
		}
		members, ids = append(members, m), append(ids, m.ID)
	}
	return members, ids, nil
}

// HolderEndpoint returns the pinned member with this ID and key. If there is none, the result has no name and no address.
func (s *Session) HolderEndpoint(h dkek.Holder) api.Endpoint {
	if m, err := s.FindMember(h.Node.String()); err == nil && m.ID == h.Node.String() && s.Trust.CheckHolder(h) == nil {
		return m
	}
	return api.Endpoint{ID: h.Node.String(), Fingerprint: h.Fingerprint.String()}
}

// NodeName returns a node's name in the cluster file, else its ID.
func (s *Session) NodeName(id dkek.NodeID) string { return describe.NodeName(s.Trust.Members(), id) }

// RefreshMembersIfUnknown refreshes the cluster file if it lacks a node that a ceremony names, so that the node
// is shown by its name. After a failure it is shown as unknown, and the check of the pins reports the cause.
func (s *Session) RefreshMembersIfUnknown(ctx context.Context, req *fsm.CeremonyRequest, recipients []*fsm.RecipientStatement) {
	nodes := append(wire.PlannedHolders(req), req.Opener)
	for _, r := range recipients {
		nodes = append(nodes, r.Node)
	}
	for _, node := range nodes {
		if s.Trust.CheckHolder(node) != nil {
			s.Trust.Refresh(ctx)
			return
		}
	}
}

// UnacceptedMembersIn returns the members that a ceremony names, and that the operator has not accepted.
// The node that only opened it does not count: it gets nothing.
func (s *Session) UnacceptedMembersIn(req *fsm.CeremonyRequest) []api.Endpoint {
	withoutOpener := *req
	withoutOpener.Opener.Fingerprint = [32]byte{}
	recipients, _ := trust.VerifiedRecipients(req) // the callers have checked them
	keys := wire.CollectFingerprints(reflect.ValueOf([]any{withoutOpener, recipients}))
	return s.UnacceptedMembersByKey(keys)
}

// UnacceptedMembersByKey returns the members with these fingerprints that the operator has not accepted.
func (s *Session) UnacceptedMembersByKey(keys []string) []api.Endpoint {
	return slices.DeleteFunc(s.Trust.UnacceptedMembers(), func(m api.Endpoint) bool {
		return !slices.Contains(keys, m.Fingerprint)
	})
}

// ConfirmNewMembers asks before a ceremony is approved that names members which were not accepted.
func (s *Session) ConfirmNewMembers(ctx context.Context, req *fsm.CeremonyRequest) error {
	members := s.UnacceptedMembersIn(req)
	if len(members) == 0 {
		return nil
	}
	text := "the ceremony names members that you have not accepted: " + describe.MemberNames(members)
	if err := s.AskToConfirm(ctx, TopicNewMembers, text); err != nil {
		return hints.Wrap("get their fingerprints from their own machines, call AcceptMembers, and repeat", err)
	}
	return nil
}
