package operator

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

// signer returns the caller's key and its fingerprint.
func (s *session) signer(ctx context.Context) (key crypto.Signer, fingerprint string, err error) {
	if s.user.key == nil {
		if s.user.loadKey == nil {
			return nil, "", errors.New("there is no key to sign with")
		}
		if key, err = s.user.loadKey(ctx); err != nil {
			return nil, "", err
		}
		s.user.key = key
	}
	fingerprint, err = trust.SignerFingerprint(s.user.key)
	return s.user.key, fingerprint, err
}

// unsigned reports whether the caller acts on a node's socket without a key.
func (s *session) unsigned() bool {
	isSocket := func(address string) bool { return strings.HasPrefix(address, "unix:") }
	return s.user.key == nil && slices.ContainsFunc(s.client.Addresses(), isSocket)
}

// signApproval signs the exact bytes of an Open, and sends that approval. It checks nothing, so only two functions
// call it: that of the person as approver, and that of the gate.
func (s *session) signApproval(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainApproval, c, "")
}

// signDenial signs against the exact bytes of an Open, and sends that denial.
func (s *session) signDenial(ctx context.Context, c api.Ceremony, reason string) (api.Ceremony, error) {
	return s.sendSignature(ctx, fsm.DomainDeny, c, reason)
}

// sendSignature signs an Open in the domain of approvals or denials. reason is that of a denial.
func (s *session) sendSignature(
	ctx context.Context, domain fsm.Domain, c api.Ceremony, reason string,
) (api.Ceremony, error) {
	key, fingerprint, err := s.signer(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	signature, err := trust.SignCeremony(ctx, key, domain, c)
	if err != nil {
		return api.Ceremony{}, err
	}
	send := s.client.CeremonyDeny
	if domain == fsm.DomainApproval {
		send = s.client.CeremonyApprove
	}
	request := api.CeremonySignRequest{ID: c.ID, Operator: fingerprint, Signature: signature, Reason: reason}
	after, err := send(s.traced(ctx), request)
	if err != nil {
		return after, err
	}
	if after.ID != c.ID || !bytes.Equal(after.Open, c.Open) {
		return after, trust.ErrAnotherCeremony
	}
	return after, nil
}

func (s *session) signStatement(ctx context.Context, domain fsm.Domain, statement []byte) (fsm.Approval, error) {
	key, _, err := s.signer(ctx)
	if err != nil {
		return fsm.Approval{}, err
	}
	own, _ := client.KeyFingerprint(key.Public()) // signer has checked the key
	signature, err := trust.SignStatement(ctx, key, domain, statement, s.say)
	return fsm.Approval{Operator: dkek.Fingerprint(own), Signature: signature}, err
}
