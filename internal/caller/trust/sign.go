package trust

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// maxCardStatement is the longest statement that stays below 256 bytes with its domain. Some OpenPGP cards sign no more
// with Ed25519, and gpg-agent before 2.5.2 passes no more than 476 bytes to any card.
const maxCardStatement = 230

// mayExceedCard reports whether a key may be on a card that cannot sign a statement of this length.
func mayExceedCard(key crypto.Signer, statement []byte) bool {
	_, inAgent := key.(*client.SSHAgentKey)
	_, signsWhole := key.Public().(ed25519.PublicKey)
	return inAgent && signsWhole && len(statement) > maxCardStatement
}

// SignCeremony signs the approval or denial of a ceremony. It ends with ctx, since a key in ssh-agent may wait for
// a touch.
func SignCeremony(ctx context.Context, key crypto.Signer, domain fsm.Domain, c api.Ceremony) ([]byte, error) {
	return secret.Await(ctx, func() ([]byte, error) {
		long := mayExceedCard(key, c.Open)
		if long && c.TakesPrehashed {
			return fsm.SignPrehashed(key, domain, c.Open)
		}
		signature, err := fsm.SignMessage(key, domain, c.Open)
		if long && errors.Is(err, client.ErrSSHAgentRefused) {
			err = hints.Wrap("unless you declined: upgrade all nodes and run nodectl cluster upgrade, "+
				"after which the card signs only a hash. "+
				"Then approve or deny ceremony "+c.ID,
				fmt.Errorf("%w. The statement has %d bytes, which may be too long for a card", err, len(c.Open)))
		}
		return signature, err
	})
}

// SignStatement signs a plan or an order. It does not know which builds will verify the signature, so it makes a
// prehashed one only if ssh-agent refuses the whole statement.
func SignStatement(
	ctx context.Context, key crypto.Signer, domain fsm.Domain, statement []byte, notef func(string, ...any),
) ([]byte, error) {
	signature, err := secret.Await(ctx, func() ([]byte, error) { return fsm.SignMessage(key, domain, statement) })
	if !mayExceedCard(key, statement) || !errors.Is(err, client.ErrSSHAgentRefused) {
		return signature, err
	}
	notef("ssh-agent refused a statement of %d bytes, which may be too long for a card: asking it to sign the hash, "+
		"which nodes up to 0.3.0 do not accept", len(statement))
	return secret.Await(ctx, func() ([]byte, error) { return fsm.SignPrehashed(key, domain, statement) })
}

// SignerFingerprint returns the fingerprint of a key, in hexadecimal.
func SignerFingerprint(signer crypto.Signer) (string, error) {
	fingerprint, err := client.KeyFingerprint(signer.Public())
	return fingerprint.String(), err
}

// VerifiedRecipients returns the recipients' statements of an opened ceremony, each checked by [fsm.CeremonyRequest.Recipient].
func VerifiedRecipients(o *fsm.CeremonyRequest) ([]*fsm.RecipientStatement, error) {
	var list []*fsm.RecipientStatement
	for _, entry := range o.Recipients {
		r := &fsm.RecipientStatement{}
		if err := entry.DecodeUnverified(r); err != nil {
			return nil, err
		}
		checked, err := o.Recipient(r.Node.Node)
		if err != nil {
			return nil, err
		}
		list = append(list, checked)
	}
	return list, nil
}

// ErrCeremonyMismatch means that an answer is about another ceremony, or other bytes, than those that were
// checked.
var ErrCeremonyMismatch = errors.New("the answer is about another ceremony")
