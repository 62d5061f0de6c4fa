// Package session has what all parts of package operator share: the client, the pins, the person's key, events,
// questions and errors.
package session

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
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
func New(c *client.Client, file *client.ClusterFile, path string, skew time.Duration, user User) *Session {
	s := &Session{Client: c, ClockSkew: skew, user: user}
	s.Trust = &trust.Store{Client: c, File: file, Path: path, Infof: s.Infof, Notef: s.Notef, Busy: s.StartProgress}
	if c != nil && file != nil && file.Operators == nil {
		members := c.Pins().Cluster.Members
		s.Trust.ClientUpdatesFile = len(members) > 0 && members[0].ID != "" // only a client that keeps the file knows IDs
	}
	return s
}

// PinnedOperators returns the operator set that the cluster file pins.
func (s *Session) PinnedOperators(ctx context.Context) (fsm.OperatorSet, error) {
	return s.Trust.RefreshOperators(s.WithTrace(ctx))
}

// PinOperatorChange pins the operator set after a completed change of the operators or the policy. A rebuild relies on
// the pin to recognise an outdated backup. A failure is only a warning, because the change has taken effect.
func (s *Session) PinOperatorChange(ctx context.Context) {
	if _, err := s.Trust.RefreshOperators(s.WithTrace(ctx)); err != nil {
		s.Warnf("the change is done, but not pinned in the cluster file (nodectl operator pin): %v", err)
	}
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
	defer s.StartProgress(describe.RouteActivity(api.CeremonyList))()
	var list api.Ceremonies
	q.Limit = api.MaxPage // more can be open than a default page has
	answer, err := s.Client.Do(ctx, api.CeremonyList, q, &list)
	if err == nil && answer.StateAge < 0 {
		err = hints.Wrap("try again in a moment; if that does not help, bring the other nodes back", &api.Error{
			Code:    api.CodeNoQuorum,
			Message: "this node has heard from no quorum since its start, and cannot tell which ceremonies there are",
		})
	}
	return list.Ceremonies, err
}

// Signer returns the caller's key and its fingerprint.
func (s *Session) Signer(ctx context.Context) (key crypto.Signer, fingerprint string, err error) {
	if s.user.Key == nil {
		if s.user.LoadKey == nil {
			return nil, "", errors.New("there is no key to sign with")
		}
		if key, err = s.user.LoadKey(ctx); err != nil {
			return nil, "", err
		}
		s.user.Key = key
	}
	fingerprint, err = trust.SignerFingerprint(s.user.Key)
	return s.user.Key, fingerprint, err
}

// IsKeylessOnSocket reports whether the caller acts on a node's socket without a key.
func (s *Session) IsKeylessOnSocket() bool {
	isSocket := func(address string) bool { return strings.HasPrefix(address, "unix:") }
	return s.user.Key == nil && slices.ContainsFunc(s.Client.Addresses(), isSocket)
}

// SignApproval signs the exact bytes of a ceremony request, and sends that approval. It checks nothing, so only two
// functions call it: that of the person as approver, and that of the gate.
func (s *Session) SignApproval(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainApproval, c, "")
}

// SignDenial signs against the exact bytes of a ceremony request, and sends that denial.
func (s *Session) SignDenial(ctx context.Context, c api.Ceremony, reason string) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainDeny, c, reason)
}

// sendSignature signs a ceremony request in the domain of approvals or denials. reason is that of a denial.
func (s *Session) sendSignature(
	ctx context.Context, domain fsm.Domain, c api.Ceremony, reason string,
) (api.Ceremony, error) {
	key, fingerprint, err := s.Signer(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	signature, err := trust.SignCeremony(ctx, key, domain, c)
	if err != nil {
		return api.Ceremony{}, err
	}
	send := s.Client.CeremonyDeny
	if domain == fsm.DomainApproval {
		send = s.Client.CeremonyApprove
	}
	request := api.CeremonySignRequest{ID: c.ID, Operator: fingerprint, Signature: signature, Reason: reason}
	updated, err := send(s.WithTrace(ctx), request)
	if err != nil {
		return updated, err
	}
	if updated.ID != c.ID || !bytes.Equal(updated.Open, c.Open) {
		return updated, trust.ErrCeremonyMismatch
	}
	return updated, nil
}

// SignStatement signs bytes other than a ceremony request, such as the ID of a plan. It sends nothing.
func (s *Session) SignStatement(ctx context.Context, domain fsm.Domain, statement []byte) (fsm.Approval, error) {
	key, _, err := s.Signer(ctx)
	if err != nil {
		return fsm.Approval{}, err
	}
	fingerprint, _ := client.KeyFingerprint(key.Public()) // Signer has checked the key
	signature, err := trust.SignStatement(ctx, key, domain, statement, s.Infof)
	return fsm.Approval{Operator: dkek.Fingerprint(fingerprint), Signature: signature}, err
}
