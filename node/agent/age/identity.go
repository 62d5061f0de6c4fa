// Package age decrypts age files (age-encryption.org) with a key in a cluster. It is for Go programs that
// use the age library; the age command uses age-plugin-keycustodian instead. Its API is stable.
//
// The recipient of such a file is the public half of an ECDSA P-256 key whose usage includes
// derive. It is written as age1tag1..., and age can encrypt to it without a plugin from
// version 1.3 on. The [Identity] is the key's name. It opens files that were encrypted to any
// version of the key.
package age

import (
	"cmp"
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
	"github.com/keycustodian/keycustodian/node/agent/internal/keyname"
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
//
// If the cluster or the key cannot be used, the error is an [UnusableError], and age goes on to its
// next identity.
func (i *Identity) Unwrap(stanzas []*age.Stanza) ([]byte, error) {
	tagged, err := parseStanzas(stanzas)
	if err != nil {
		return nil, err
	}
	if len(tagged) == 0 {
		return nil, age.ErrIncorrectIdentity
	}
	fileKey, err := i.unwrap(tagged)
	if err != nil && !errors.Is(err, age.ErrIncorrectIdentity) {
		err = &UnusableError{Err: err}
	}
	return fileKey, err
}

// UnusableError says why an identity cannot open a file that may be for it. To errors.Is it is also
// age.ErrIncorrectIdentity, because age tries no further identity after any other error.
type UnusableError struct{ Err error }

func (e *UnusableError) Error() string { return e.Err.Error() }

// Unwrap returns Err and age.ErrIncorrectIdentity.
func (e *UnusableError) Unwrap() []error { return []error{e.Err, age.ErrIncorrectIdentity} }

func (i *Identity) unwrap(tagged []stanza) ([]byte, error) {
	connectCtx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	custodian, err := i.Connect(connectCtx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := approvalwait.WithTimeout(context.Background(), timeout) // a person may have taken long to type a passphrase
	defer cancel()
	key, err := i.lookupKey(ctx, custodian)
	if err != nil {
		return nil, err
	}
	var openErr, destroyedErr error
	for _, version := range slices.Backward(key.Versions) {
		ref := agent.Ref(key.Name, version.Number)
		recipient, public, err := recipientOf(version)
		if err != nil { // a destroyed version has no public key
			destroyedErr = fmt.Errorf("age: the file is for another key, or for %s, which is %s", ref, version.State)
			continue
		}
		for _, s := range tagged {
			if !s.isFor(recipient) {
				continue
			}
			fileKey, err := s.open(&exchanger{ctx, custodian, ref, public})
			if err == nil {
				return fileKey, nil
			}
			if openErr == nil && !errors.Is(err, age.ErrIncorrectIdentity) {
				openErr = err // the file may be for another version too
			}
		}
	}
	return nil, cmp.Or(openErr, destroyedErr, age.ErrIncorrectIdentity)
}

// Recipient returns the recipient of the key's newest version, for new files.
func (i *Identity) Recipient(ctx context.Context) (*tag.Recipient, error) {
	if !keyname.Valid(i.Key) {
		return nil, fmt.Errorf("age: %.140q is not a key's name: give the name without a version, since an identity opens the files of all versions", i.Key)
	}
	custodian, err := i.Connect(ctx)
	if err != nil {
		return nil, err
	}
	key, err := i.lookupKey(ctx, custodian)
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

func (i *Identity) lookupKey(ctx context.Context, custodian agent.Custodian) (api.Key, error) {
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
