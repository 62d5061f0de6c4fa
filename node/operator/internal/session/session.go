// Package session holds what the parts of package operator share: the client, the trust store, the
// user's signing key, and the events, prompts and errors that the user sees. Start with [Session].
//
// A node may be malicious, so a session identifies members and operators by the pinned values,
// which are those stored locally in the user's cluster file. The signing methods do not review
// what they sign; their callers must do so.
package session

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Session is one user's connection to a cluster. It is not safe for concurrent use.
type Session struct {
	Client    *client.Client
	Trust     *trust.Store
	ClockSkew time.Duration // how far the cluster's clocks may differ from the local clock

	Escrow     EscrowSource
	SuppliedTo map[string][]byte // the node's key to which each escrow file's share was last sent, by path

	user  User
	muted func(EventKind, api.Cause) bool // set by Mute; nil if nothing is muted
}

// EscrowSource locates the user's escrow files and keys, for a node that does not store the DKEK.
type EscrowSource struct {
	Dirs []string
	Keys func(context.Context) ([]*age.X25519Identity, error) // nil if the user has no escrow key
	// ImportedKCV identifies a DKEK that the reviewed plan imports. Only its files may come from another cluster.
	ImportedKCV string
}

// User holds the user's signing key and the callbacks for events and prompts. Any field may be nil.
type User struct {
	Key     crypto.Signer
	LoadKey func(context.Context) (crypto.Signer, error) // called when the key is needed and Key is nil
	Notify  func(kind EventKind, text string)
	Confirm func(ctx context.Context, topic Topic, text string) error
	Brief   bool // omit the events that precede the command for a ceremony's other approvers
}

// New returns a session that trusts the values pinned in file, and saves updates to path. It sends no request.
func New(c *client.Client, file *client.ClusterFile, path string, skew time.Duration, user User) *Session {
	s := &Session{Client: c, ClockSkew: skew, SuppliedTo: map[string][]byte{}, user: user}
	s.Trust = &trust.Store{Client: c, File: file, Path: path, Infof: s.Infof, Notef: s.Notef, Busy: s.StartProgress}

	// The trust store updates an operator's cluster file. A file that pins no operators may be updated by the
	// client instead, in which case the trust store must not write it too.
	if c != nil && file != nil && file.Operators == nil {
		members := c.Pins().Cluster.Members
		// The client knows the members' IDs only if it maintains the cluster file itself.
		s.Trust.ClientUpdatesFile = len(members) > 0 && members[0].ID != ""
	}
	return s
}

// PinnedOperators fetches and verifies any changes to the operator set, and pins and returns the result.
func (s *Session) PinnedOperators(ctx context.Context) (fsm.OperatorSet, error) {
	return s.Trust.RefreshOperators(s.WithTrace(ctx))
}

// PinOperatorChange pins the operator set after a completed change of the operators or the policy. If the cluster is
// later restored from a backup, the pinned set reveals whether that backup predates the change. A failure is only a
// warning, because the change has taken effect.
func (s *Session) PinOperatorChange(ctx context.Context) {
	if _, err := s.Trust.RefreshOperators(s.WithTrace(ctx)); err != nil {
		s.Warnf("the change has taken effect, but your cluster file was not updated (%s): %v",
			hints.For(cause.ClusterFileOutdated), err)
	}
}

// Reconnect closes the client and replaces it with one for the currently pinned members. On
// failure, the existing client stays in use.
func (s *Session) Reconnect() error {
	next, err := s.Client.For(s.Trust.File.Cluster)
	if err != nil {
		return err
	}
	s.Client.Close()
	s.Client, s.Trust.Client = next, next
	return nil
}

// ListCeremonies returns up to [api.MaxPage] ceremonies that match q. It fails if the node has had
// no contact with a quorum since it started, because its list would then be misleadingly empty.
func (s *Session) ListCeremonies(ctx context.Context, q api.CeremonyListQuery) ([]api.Ceremony, error) {
	done := s.StartProgress(describe.RouteActivity(api.CeremonyList))
	defer done()
	var list api.Ceremonies
	q.Limit = api.MaxPage // the open ceremonies may not fit in a page of the default size
	response, err := s.Client.Do(ctx, api.CeremonyList, q, &list)
	// StateAge is the time since the responding node's last contact with a quorum, or -1 if there has been none.
	if neverHadQuorum := err == nil && response.StateAge < 0; neverHadQuorum {
		err = hints.Wrap("try again in a moment; if the error persists, bring the other nodes back online", &api.Error{
			Code:    api.CodeNoQuorum,
			Message: "cannot list ceremonies: the node has had no contact with a quorum since it started",
		})
	}
	return list.Ceremonies, err
}

// Signer returns the user's key and its fingerprint, loading the key if necessary.
func (s *Session) Signer(ctx context.Context) (key crypto.Signer, fingerprint string, err error) {
	if s.user.Key == nil {
		if s.user.LoadKey == nil {
			return nil, "", errors.New("this request must be signed, but no private key was specified")
		}
		if key, err = s.user.LoadKey(ctx); err != nil {
			return nil, "", err
		}
		s.user.Key = key
	}
	fingerprint, err = trust.SignerFingerprint(s.user.Key)
	return s.user.Key, fingerprint, err
}

// IsKeylessOnSocket reports whether the client uses a node's Unix socket and no key has been set or loaded.
func (s *Session) IsKeylessOnSocket() bool {
	isSocket := func(address string) bool { return strings.HasPrefix(address, "unix:") }
	return s.user.Key == nil && slices.ContainsFunc(s.Client.Addresses(), isSocket)
}

// SignApproval signs the exact bytes of a ceremony request and sends the approval. It does not
// review the request, so it has only two callers: the interactive approver in package verbs, and
// package gate, which approves the steps of a plan.
func (s *Session) SignApproval(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainApproval, c, "" /* reason */)
}

// SignDenial signs a denial of the exact bytes of a ceremony request, and sends it.
func (s *Session) SignDenial(ctx context.Context, c api.Ceremony, reason string) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainDeny, c, reason)
}

// sendSignature signs and sends an approval or a denial, depending on domain, and returns the updated
// ceremony. It fails if the node responds with a different ceremony. reason explains a denial.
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
	// The Open field holds the ceremony request, that is, the bytes that were signed.
	if updated.ID != c.ID || !bytes.Equal(updated.Open, c.Open) {
		return updated, trust.ErrCeremonyMismatch
	}
	return updated, nil
}

// SignStatement signs bytes other than a ceremony request, such as the ID of a plan. It sends nothing.
// domain identifies the purpose of the signature, so that it is not valid for any other purpose.
func (s *Session) SignStatement(ctx context.Context, domain fsm.Domain, statement []byte) (fsm.Approval, error) {
	key, _, err := s.Signer(ctx)
	if err != nil {
		return fsm.Approval{}, err
	}
	fingerprint, _ := client.KeyFingerprint(key.Public()) // Signer has checked the key
	signature, err := trust.SignStatement(ctx, key, domain, statement)
	return fsm.Approval{Operator: dkek.Fingerprint(fingerprint), Signature: signature}, err
}

// CheckNotLostSupported returns an error if notLost lists a device, but the cluster's command version cannot store
// such a list. It lets a command fail before it changes anything, also if the responding node runs release 0.8.0.
func (s *Session) CheckNotLostSupported(ctx context.Context, notLost []string) error {
	if len(notLost) == 0 {
		return nil
	}
	status, err := s.Client.ClusterStatus(s.WithTrace(ctx))
	if err != nil {
		return err
	}
	return CheckNotLostVersion(status, notLost)
}

// CheckNotLostVersion is like [Session.CheckNotLostSupported] for a caller that already has the status.
func CheckNotLostVersion(status api.Status, notLost []string) error {
	if len(notLost) == 0 || status.CommandVersion >= fsm.PlainReasonSince {
		return nil
	}
	return &api.Error{
		Code: api.CodeWrongState,
		Message: fmt.Sprintf("--not-lost requires command version %d, but the cluster is at %d",
			fsm.PlainReasonSince, status.CommandVersion),
		Hint: hints.For(cause.CommandVersionTooLow),
	}
}
