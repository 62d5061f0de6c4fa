package trust

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// An operator's cluster file (one that pins the operators) follows the member lists that nodes report, but the
// operator must review each change. A new member is unaccepted until the operator has verified its key. A member that
// an automatic refresh removed from the file is recorded as dropped until the operator acknowledges the removal.

// Members returns the members in the cluster file and, for an operator's file, the dropped members. A malicious leader
// can remove honest members, so plans and ceremonies must still be compared with the dropped ones.
func (s *Store) Members() []api.Endpoint {
	if s.File == nil {
		return nil
	}
	members := slices.Clip(s.File.Cluster.Members)
	if s.File.Operators == nil {
		return members
	}
	pending, _ := s.readPending(s.File.Cluster) // Save reports the error before anything is signed
	for _, dropped := range pending.Dropped {
		if !clusterfile.ContainsID(members, dropped.ID) {
			members = append(members, dropped)
		}
	}
	return members
}

// ResolveMember refreshes the members and selects one with [FindMember]. Without a cluster file, it trusts
// the node's member list.
func (s *Store) ResolveMember(ctx context.Context, text string) (api.Endpoint, error) {
	var cluster api.Cluster
	var err error
	if s.File == nil {
		cluster, err = s.Client.ClusterShow(ctx)
	} else {
		cluster.Members, err = s.RefreshMembers(ctx)
	}
	if err != nil {
		return api.Endpoint{}, err
	}
	return FindMember(cluster.Members, text)
}

// ResolveMemberExact is like [Store.ResolveMember], but rejects a prefix of a name. It is for irreversible
// changes: a command for node-1 that is repeated after node-1 is gone must not select node-10.
func (s *Store) ResolveMemberExact(ctx context.Context, text string) (api.Endpoint, error) {
	m, err := s.ResolveMember(ctx, text)
	if err != nil || m.Name == text || hasIDPrefix(m, text) {
		return m, err
	}
	return api.Endpoint{}, hints.Wrap("specify the full name or the ID, because this change cannot be undone",
		fmt.Errorf("no member is called %.80q", text))
}

// hasIDPrefix reports whether text is a prefix of m's ID that is long enough to select a member.
func hasIDPrefix(m api.Endpoint, text string) bool {
	return len(text) >= api.ShortestID && strings.HasPrefix(m.ID, text)
}

// Unpin refreshes the cluster file after the caller has removed m from the cluster. From then on, the Store
// accepts a member list without m. If another member is missing too, the next refresh reports that. Other
// failures are only passed to Notef, because the removal itself has succeeded.
func (s *Store) Unpin(ctx context.Context, m api.Endpoint) {
	s.removed = append(s.removed, m)
	if err := s.Refresh(ctx); err != nil && !errors.Is(err, ErrMemberGone) {
		s.Notef("the cluster file was not refreshed: %s; %s afterwards", api.Plain(err.Error()),
			hints.For(cause.ClusterFileOutdated))
	}
}

// FindMember returns the member whose ID or name is text, or else the only one whose name or ID starts with
// text. A prefix of an ID must have at least [api.ShortestID] characters.
func FindMember(members []api.Endpoint, text string) (api.Endpoint, error) {
	// A full ID takes precedence and must be unique, because a malicious node could list another member with
	// that ID as its name or ID.
	matchersByPrecedence := []func(api.Endpoint) bool{
		func(m api.Endpoint) bool { return m.ID == text },
		func(m api.Endpoint) bool { return m.Name == text },
		func(m api.Endpoint) bool {
			return (text != "" && strings.HasPrefix(m.Name, text)) || hasIDPrefix(m, text)
		},
	}
	var found []api.Endpoint
	for _, matches := range matchersByPrecedence {
		found = slices.DeleteFunc(slices.Clone(members), func(m api.Endpoint) bool { return !matches(m) })
		if len(found) > 0 {
			break
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.Endpoint{}, cause.UnknownMember.New("no member is called %.80q", text)
	}
	return api.Endpoint{}, hints.Wrap("specify the full name or ID",
		fmt.Errorf("%.80q is ambiguous: it matches %d members", text, len(found)))
}

// CheckHolder returns an error unless the share holder h is a member in the cluster file, with the same
// key. Without a cluster file it returns nil.
func (s *Store) CheckHolder(h dkek.Holder) error {
	if s.File == nil {
		return nil
	}
	for _, m := range s.File.Cluster.Members {
		if m.ID == h.Node.String() {
			if m.Fingerprint != h.Fingerprint.String() {
				return fmt.Errorf("node %s is listed with the key %s, but has the key %s in your cluster file",
					m.Name, words.ShortID(h.Fingerprint.String()), words.ShortID(m.Fingerprint))
			}
			return nil
		}
	}
	return fmt.Errorf("node %s is not a member in your cluster file", h.Node)
}

// UnacceptedMembers returns the members of an operator's cluster file that only a node has vouched for.
func (s *Store) UnacceptedMembers() []api.Endpoint {
	if s.File == nil || s.File.Operators == nil {
		return nil
	}
	return clusterfile.SubtractMembers(s.Members(), s.readAccepted(s.File.Cluster))
}

// AcceptMembers records that the operator has verified the keys of these members.
func (s *Store) AcceptMembers(members []api.Endpoint) error {
	defer s.lock()()
	stillUnaccepted := clusterfile.SubtractMembers(s.UnacceptedMembers(), members)
	return s.writeAccepted(clusterfile.SubtractMembers(s.Members(), stillUnaccepted))
}

// saveAccepted persists the accepted members of an operator's file. It must run before next is written to
// the cluster file, because without a stored list every member in the file counts as accepted. A member
// that has rotated its key stays accepted if the accepted key signed the rotation.
func (s *Store) saveAccepted(ctx context.Context, file client.ClusterFile, next []api.Endpoint) error {
	if file.Operators == nil {
		return nil
	}
	return s.writeAccepted(s.Client.FollowKeys(ctx, s.readAccepted(file.Cluster), next))
}

// readAccepted returns the accepted members. Until a list is stored, those are all the members of cluster.
func (s *Store) readAccepted(cluster api.Cluster) []api.Endpoint {
	switch {
	case s.Path != "" && !s.detached:
		return clusterfile.ReadAccepted(s.Path, cluster)
	case s.accepted == nil:
		return cluster.Members
	}
	return s.accepted
}

func (s *Store) writeAccepted(members []api.Endpoint) error {
	if s.Path != "" && !s.detached {
		return s.persist(func() error { return clusterfile.WriteAccepted(s.Path, s.File.Cluster.ID, members) })
	}
	s.accepted = append([]api.Endpoint{}, members...) // non-nil even if empty; see readAccepted
	return nil
}

// ReportUnaccepted tells the user how to accept the given members. It does nothing if there are none.
func (s *Store) ReportUnaccepted(members []api.Endpoint) {
	if len(members) > 0 {
		s.Notef("you have not accepted %s yet: %s", describe.MemberNames(members), hints.For(cause.MembersUnaccepted))
	}
}

// UnacceptedError returns the error for an approval that is refused because it involves these unaccepted members.
func UnacceptedError(members []api.Endpoint) error {
	return cause.MembersUnaccepted.New("nothing was approved, because you have not accepted %s yet",
		describe.MemberNames(members))
}
