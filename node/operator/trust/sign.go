package trust

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A statement is the byte string that a caller signs, such as a ceremony request or a plan. It is prefixed with a
// domain, which binds the signature to one purpose. In this file, a card is the caller's own smart card, not an HSM.
// If the statement is too long for the card, its hash is signed instead, which produces a prehashed signature.

// maxCardStatement is the size of the longest statement that stays below 256 bytes with its domain prefix.
// Some OpenPGP cards cannot sign longer messages with Ed25519, and gpg-agent before 2.5.2 passes at most
// 476 bytes to any card.
const maxCardStatement = 230

// mayExceedCard reports whether key may be on a smart card that cannot sign a statement of this length.
// That affects Ed25519 keys in ssh-agent, because Ed25519 signs the whole message instead of a digest.
func mayExceedCard(key crypto.Signer, statement []byte) bool {
	_, inAgent := key.(*client.SSHAgentKey)
	_, signsWhole := key.Public().(ed25519.PublicKey)
	return inAgent && signsWhole && len(statement) > maxCardStatement
}

// SignCeremony signs the approval or denial of a ceremony, depending on domain, as [SignStatement] does.
//
// It signs the whole request if the cluster does not accept prehashed signatures. A dead member can hold a cluster at
// such a command version, and removing that member requires approvals.
func SignCeremony(ctx context.Context, key crypto.Signer, domain fsm.Domain, c api.Ceremony) ([]byte, error) {
	return sign(ctx, key, domain, c.Open, c.TakesPrehashed && mayExceedCard(key, c.Open))
}

// SignStatement signs a statement such as a plan, or its hash if the statement may be too long for a card. It returns
// early if ctx is done, since a key in ssh-agent may wait for the user to touch it.
func SignStatement(ctx context.Context, key crypto.Signer, domain fsm.Domain, statement []byte) ([]byte, error) {
	return sign(ctx, key, domain, statement, mayExceedCard(key, statement))
}

func sign(ctx context.Context, key crypto.Signer, domain fsm.Domain, statement []byte, prehash bool) ([]byte, error) {
	return secret.Await(ctx, func() ([]byte, error) {
		if prehash {
			return fsm.SignPrehashed(key, domain, statement)
		}
		return fsm.SignMessage(key, domain, statement)
	})
}

// SignerFingerprint returns the fingerprint of a key, in hexadecimal.
func SignerFingerprint(signer crypto.Signer) (string, error) {
	fingerprint, err := client.KeyFingerprint(signer.Public())
	return fingerprint.String(), err
}

// VerifiedRecipients returns the signed statements of the nodes that are to receive shares in a ceremony, after
// verifying each with [fsm.CeremonyRequest.Recipient].
func VerifiedRecipients(req *fsm.CeremonyRequest) ([]*fsm.RecipientStatement, error) {
	var list []*fsm.RecipientStatement
	for _, entry := range req.Recipients {
		unverified := &fsm.RecipientStatement{} // decoded only for its node ID
		if err := entry.DecodeUnverified(unverified); err != nil {
			return nil, err
		}
		checked, err := req.Recipient(unverified.Node.Node)
		if err != nil {
			return nil, err
		}
		list = append(list, checked)
	}
	return list, nil
}

// ErrCeremonyMismatch means that a response refers to a different ceremony, or contains a different ceremony
// request, from the one that the caller verified.
var ErrCeremonyMismatch = errors.New("the node's response does not match the expected ceremony: " +
	"check that the ceremony ID is complete and correct. If it is, the node may be faulty: " +
	"check the ceremony through another node")
