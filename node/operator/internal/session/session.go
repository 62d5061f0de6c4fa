// Package session has what all parts of package operator share: the client, the pins, the person's key, events,
// questions and errors.
package session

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

// Session is one person's connection to a cluster. It is not safe for concurrent use.
type Session struct {
	Client    *client.Client
	Trust     *trust.Store
	ClockSkew time.Duration

	user  User
	muted func(EventKind, api.Cause) bool // may be nil
}

// User has the person's key, and the ways to reach them. Every field may be nil.
type User struct {
	Key     crypto.Signer
	LoadKey func(context.Context) (crypto.Signer, error) // called when a nil key is first needed
	Notify  func(kind EventKind, text string)
	Confirm func(ctx context.Context, topic Topic, text string) error
}

// New returns a session with the pins of a cluster file, which is saved at path. It sends no request.
func New(
	c *client.Client, file *client.ClusterFile, path string, skew time.Duration, user User,
) *Session {
	s := &Session{Client: c, ClockSkew: skew, user: user}
	s.Trust = &trust.Store{Client: c, File: file, Path: path, Say: s.Say, Note: s.Note, Busy: s.Busy}
	if c != nil && file != nil && file.Operators == nil {
		members := c.Pins().Cluster.Members
		s.Trust.Follows = len(members) > 0 && members[0].ID != "" // only a client that keeps the file knows IDs
	}
	return s
}

func (s *Session) PinnedOperators(ctx context.Context) (fsm.OperatorSet, error) {
	return s.Trust.Operators(s.Traced(ctx))
}

// Reconnect replaces the client by one for the pinned members.
func (s *Session) Reconnect() error {
	next, err := s.Client.For(s.Trust.File.Cluster)
	if err == nil {
		s.Client.Close()
		s.Client, s.Trust.Client = next, next
	}
	return err
}

// ListCeremonies fails if the node has heard from no quorum since its start, as it then knows of no ceremony.
func (s *Session) ListCeremonies(ctx context.Context, q api.CeremonyListQuery) ([]api.Ceremony, error) {
	defer s.Busy(describe.Doing(api.CeremonyList))()
	var list api.Ceremonies
	q.Limit = api.MaxPage // more can be open than a default page has
	answer, err := s.Client.Do(ctx, api.CeremonyList, q, &list)
	if err == nil && answer.StateAge < 0 {
		err = hints.With("try again in a moment; if that does not help, bring the other nodes back", &api.Error{
			Code:    api.CodeNoQuorum,
			Message: "this node has heard from no quorum since its start, and cannot tell which ceremonies there are",
		})
	}
	return list.Ceremonies, err
}
