package session

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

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

// Unsigned reports whether the caller acts on a node's socket without a key.
func (s *Session) Unsigned() bool {
	isSocket := func(address string) bool { return strings.HasPrefix(address, "unix:") }
	return s.user.Key == nil && slices.ContainsFunc(s.Client.Addresses(), isSocket)
}

// SignApproval signs the exact bytes of an Open, and sends that approval. It checks nothing, so only two functions
// call it: that of the person as approver, and that of the gate.
func (s *Session) SignApproval(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainApproval, c, "")
}

// SignDenial signs against the exact bytes of an Open, and sends that denial.
func (s *Session) SignDenial(ctx context.Context, c api.Ceremony, reason string) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainDeny, c, reason)
}

// sendSignature signs an Open in the domain of approvals or denials. reason is that of a denial.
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
	after, err := send(s.Traced(ctx), request)
	if err != nil {
		return after, err
	}
	if after.ID != c.ID || !bytes.Equal(after.Open, c.Open) {
		return after, trust.ErrAnotherCeremony
	}
	return after, nil
}

func (s *Session) SignStatement(ctx context.Context, domain fsm.Domain, statement []byte) (fsm.Approval, error) {
	key, _, err := s.Signer(ctx)
	if err != nil {
		return fsm.Approval{}, err
	}
	own, _ := client.KeyFingerprint(key.Public()) // Signer has checked the key
	signature, err := trust.SignStatement(ctx, key, domain, statement, s.Say)
	return fsm.Approval{Operator: dkek.Fingerprint(own), Signature: signature}, err
}
