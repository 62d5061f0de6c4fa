// Package age decrypts files of age (age-encryption.org) with a key of a cluster.
//
// The recipient of such a file is the public half of an ECDSA P-256 key whose usage includes
// derive. It is written as age1tag1..., and age can encrypt to it without a plugin from
// version 1.3 on. The [Identity] is the key's name. It opens files that were encrypted to any
// version of the key.
package age

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"filippo.io/age"
	"filippo.io/age/tag"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// timeout is how long the custodians may take to open a file, apart from a wait for approvals.
const timeout = time.Minute

// Identity opens files for a key of a cluster. It is an age.Identity.
type Identity struct {
	// Key is the key's name.
	Key string
	// Connect is called only if a file may be for a key of a cluster.
	Connect func(context.Context) (agent.Custodian, error)
}

// Unwrap finds the file key. It asks the cluster only where a stanza is for a P-256 key.
func (i *Identity) Unwrap(stanzas []*age.Stanza) ([]byte, error) {
	tagged, err := parseStanzas(stanzas)
	if err != nil {
		return nil, err
	}
	if len(tagged) == 0 {
		return nil, age.ErrIncorrectIdentity
	}
	connecting, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	custodian, err := i.Connect(connecting)
	if err != nil {
		return nil, err
	}
	ctx, cancel := approvalwait.Timeout(context.Background(), timeout) // a person may have taken long to type a passphrase
	defer cancel()
	key, err := i.look(ctx, custodian)
	if err != nil {
		return nil, err
	}
	for _, version := range slices.Backward(key.Versions) {
		recipient, public, err := recipientOf(version)
		if err != nil {
			continue // a destroyed version has no public key
		}
		for _, s := range tagged {
			if !s.isFor(recipient) {
				continue
			}
			private := &exchanger{ctx, custodian, agent.Ref(key.Name, version.Number), public}
			if fileKey, err := s.open(private); !errors.Is(err, age.ErrIncorrectIdentity) {
				return fileKey, err
			}
		}
	}
	return nil, age.ErrIncorrectIdentity
}

// Recipient returns the recipient of the key's newest version, for new files.
func (i *Identity) Recipient(ctx context.Context) (*tag.Recipient, error) {
	custodian, err := i.Connect(ctx)
	if err != nil {
		return nil, err
	}
	key, err := i.look(ctx, custodian)
	if err != nil {
		return nil, err
	}
	version, usable := agent.Version(key, 0)
	if !usable {
		return nil, fmt.Errorf("age: %s is %s", agent.Ref(key.Name, key.Newest), version.State)
	}
	recipient, _, err := recipientOf(version)
	return recipient, err
}

func (i *Identity) look(ctx context.Context, custodian agent.Custodian) (api.Key, error) {
	key, err := custodian.Key(ctx, i.Key)
	if err == nil && (key.Type != "ecdsa-p256" || !slices.Contains(key.Usage, api.VerbDerive)) {
		err = fmt.Errorf("age: %s cannot be used: make a key with nodectl key create NAME --type ecdsa-p256 --usage derive", i.Key)
	}
	return key, err
}

func recipientOf(version api.KeyVersion) (*tag.Recipient, *ecdsa.PublicKey, error) {
	public, err := x509.ParsePKIXPublicKey(version.Public)
	if err != nil {
		return nil, nil, err
	}
	point, ok := public.(*ecdsa.PublicKey)
	if !ok || point.Curve != elliptic.P256() {
		return nil, nil, errors.New("age: not a P-256 key")
	}
	raw, err := point.Bytes()
	if err != nil {
		return nil, nil, err
	}
	recipient, err := tag.NewClassicRecipient(append([]byte{2 + raw[64]&1}, raw[1:33]...)) // compressed
	return recipient, point, err
}
