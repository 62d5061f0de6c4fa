package session

// This file looks up the members that are pinned in the cluster file.
//
// A refresh adds the members that the nodes report to the cluster file. A malicious node could invent a member in
// order to receive a share. A new member is therefore "unaccepted" until the operator has verified its fingerprint
// independently, and approving a ceremony that involves an unaccepted member requires confirmation.

import (
	"context"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// FindMember returns the pinned member with the given name or ID, which may be shortened to a unique prefix.
func (s *Session) FindMember(name string) (api.Endpoint, error) {
	return trust.FindMember(s.Trust.Members(), name)
}

// FindMembers returns the named members and their IDs. It fails if two names refer to the same member.
func (s *Session) FindMembers(names []string) (members []api.Endpoint, ids []string, err error) {
	for _, name := range names {
		m, err := s.FindMember(name)
		if err != nil {
			return nil, nil, err
		}
		if slices.Contains(members, m) {
			return nil, nil, Invalidf("node %s is specified twice", m.Name)
		}
		members, ids = append(members, m), append(ids, m.ID)
	}
	return members, ids, nil
}

// HolderEndpoint returns the pinned member that has h's ID and key. If there is none, it returns an
// endpoint with only the ID and the fingerprint.
func (s *Session) HolderEndpoint(h dkek.Holder) api.Endpoint {
	id := h.Node.String()
	// FindMember also matches names and prefixes, so the ID must be compared again.
	if m, err := s.FindMember(id); err == nil && m.ID == id && s.Trust.CheckHolder(h) == nil {
		return m
	}
	return api.Endpoint{ID: id, Fingerprint: h.Fingerprint.String()}
}

// NodeName returns a node's name in the cluster file, falling back to its ID.
func (s *Session) NodeName(id dkek.NodeID) string { return describe.NodeName(s.Trust.Members(), id) }

// RefreshMembersIfUnknown refreshes the cluster file if a ceremony involves a node that is not
// pinned, so that the node can be displayed by name. It ignores errors: the node is then displayed
// as unknown, and the later check against the pinned members reports the cause.
//
// It checks the nodes that are to hold a new share, the node that opened the ceremony, and the nodes
// in recipients, each of which has announced a public key for receiving the ceremony's secrets.
func (s *Session) RefreshMembersIfUnknown(
	ctx context.Context, req *fsm.CeremonyRequest, recipients []*fsm.RecipientStatement,
) {
	nodes := append(wire.PlannedHolders(req), req.Opener)
	for _, r := range recipients {
		nodes = append(nodes, r.Node)
	}
	for _, node := range nodes {
		if isPinned := s.Trust.CheckHolder(node) == nil; !isPinned {
			s.Trust.Refresh(ctx)
			return
		}
	}
}

// UnacceptedMembersIn returns the members in a ceremony request that the operator has not accepted.
// A node that merely opened the ceremony is excluded, because it receives no secret.
func (s *Session) UnacceptedMembersIn(req *fsm.CeremonyRequest) []api.Endpoint {
	// Each kind of request names nodes in different fields. CollectFingerprints finds them all by reflection, and
	// skips zero fingerprints.
	//
	// req.Recipients holds encoded statements, whose fingerprints reflection cannot see. VerifiedRecipients decodes
	// them, so that they can be searched too.
	withoutOpener := *req
	withoutOpener.Opener.Fingerprint = dkek.Fingerprint{}
	recipients, _ := trust.VerifiedRecipients(req) // the callers have already verified the recipients
	fingerprints := wire.CollectFingerprints(reflect.ValueOf([]any{withoutOpener, recipients}))
	return s.UnacceptedMembersByKey(fingerprints)
}

// UnacceptedMembersByKey returns the members with these fingerprints that the operator has not accepted.
func (s *Session) UnacceptedMembersByKey(fingerprints []string) []api.Endpoint {
	return slices.DeleteFunc(s.Trust.UnacceptedMembers(), func(m api.Endpoint) bool {
		return !slices.Contains(fingerprints, m.Fingerprint)
	})
}

// ConfirmNewMembers prompts the user if a ceremony request involves unaccepted members. Call it
// before approving the ceremony.
func (s *Session) ConfirmNewMembers(ctx context.Context, req *fsm.CeremonyRequest) error {
	members := s.UnacceptedMembersIn(req)
	if len(members) == 0 {
		return nil
	}
	text := "the ceremony involves new members that you have not accepted: " + describe.MemberNames(members)
	err := s.AskToConfirm(ctx, TopicNewMembers, text)
	if err == nil || hints.Has(err) { // the program may have its own way to accept members
		return err
	}
	return hints.Wrap("verify each member's fingerprint on its machine, call AcceptMembers, and try again", err)
}
