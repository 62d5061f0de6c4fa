package operator

import (
	"context"
	"crypto"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// session is one person's connection to a cluster. It is not safe for concurrent use.
type session struct {
	client    *client.Client
	trust     *trust.Store
	clockSkew time.Duration

	user  sessionUser
	muted func(EventKind, string) bool // may be nil
}

// sessionUser has the person's key, and the ways to reach them. Every field may be nil.
type sessionUser struct {
	key     crypto.Signer
	loadKey func(context.Context) (crypto.Signer, error) // called when a nil key is first needed
	notify  func(kind EventKind, text string)
	confirm func(ctx context.Context, topic Topic, text string) error
}

// newSession returns a session with the pins of a cluster file, which is saved at path. It sends no request.
func newSession(
	c *client.Client, file *client.ClusterFile, path string, skew time.Duration, user sessionUser,
) *session {
	s := &session{client: c, clockSkew: skew, user: user}
	s.trust = &trust.Store{Client: c, File: file, Path: path, Say: s.say, Note: s.note, Busy: s.busy}
	if c != nil && file != nil && file.Operators == nil {
		members := c.Pins().Cluster.Members
		s.trust.Follows = len(members) > 0 && members[0].ID != "" // only a client that keeps the file knows IDs
	}
	return s
}

func (s *session) pinnedOperators(ctx context.Context) (fsm.OperatorSet, error) {
	return s.trust.Operators(s.traced(ctx))
}

// reconnect replaces the client by one for the pinned members.
func (s *session) reconnect() error {
	next, err := s.client.For(s.trust.File.Cluster)
	if err == nil {
		s.client.Close()
		s.client, s.trust.Client = next, next
	}
	return err
}

// listCeremonies fails if the node has heard from no quorum since its start, as it then knows of no ceremony.
func (s *session) listCeremonies(ctx context.Context, q api.CeremonyListQuery) ([]api.Ceremony, error) {
	defer s.busy(describe.Doing(api.CeremonyList))()
	var list api.Ceremonies
	q.Limit = api.MaxPage // more can be open than a default page has
	answer, err := s.client.Do(ctx, api.CeremonyList, q, &list)
	if err == nil && answer.StateAge < 0 {
		err = hints.With("try again in a moment; if that does not help, bring the other nodes back", &api.Error{
			Code:    api.CodeNoQuorum,
			Message: "this node has heard from no quorum since its start, and cannot tell which ceremonies there are",
		})
	}
	return list.Ceremonies, err
}
