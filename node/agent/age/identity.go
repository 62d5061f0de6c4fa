// Package age decrypts age files (age-encryption.org) with a key in a cluster. The program age-plugin-keycustodian is
// built on it. Its API may change in any release.
//
// The recipient of such a file is the public key of an ECDSA P-256 key whose usage includes
// derive. It has the form age1tag1..., and age 1.4 or later can encrypt to it without a plugin.
//
// To decrypt a file, pass an [Identity] to age.Decrypt. An Identity refers to the key by name, and
// decrypts files that were encrypted to any usable version of it. The cluster performs only the
// key agreement (ECDH), and the file is decrypted locally.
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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// timeout limits the time to connect and, separately, the time to unwrap a file key. Waiting for
// approvals does not count.
const timeout = time.Minute

// An Identity decrypts files with a key in a cluster. It implements age.Identity.
type Identity struct {
	// Key is the name of the key, without a version.
	Key string
	// Connect returns a connection to the cluster. Recipient calls it, and so does Unwrap if the
	// file may have been encrypted to a key in a cluster.
	Connect func(context.Context) (custodian.Custodian, error)
}

// Unwrap returns the file key, given the stanzas of a file's header. Each stanza holds the file key, encrypted
// to one recipient. A stanza for an age1tag1... recipient is "tagged" with a short hash that identifies that
// recipient, and Unwrap contacts the cluster only if there is such a stanza. If the file is for another key, the
// error matches age.ErrIncorrectIdentity.
//
// If the cluster or the key cannot be used, the error is an [UnusableError], and age tries its next
// identity.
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

// An UnusableError reports why an identity cannot decrypt a file that may have been encrypted to it.
// It also matches age.ErrIncorrectIdentity, because age stops trying identities after any other error.
type UnusableError struct{ Err error }

func (e *UnusableError) Error() string { return e.Err.Error() }

// Unwrap returns Err and age.ErrIncorrectIdentity.
func (e *UnusableError) Unwrap() []error { return []error{e.Err, age.ErrIncorrectIdentity} }

// unwrap tries each version of the key, newest first, on the stanzas whose tag matches that version.
func (i *Identity) unwrap(tagged []stanza) ([]byte, error) {
	connectCtx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	backend, err := i.Connect(connectCtx)
	if err != nil {
		return nil, err
	}

	// Start a new timeout, because Connect may have waited a long time for a passphrase.
	ctx, cancel := approvalwait.WithTimeout(context.Background(), timeout)
	defer cancel()
	key, err := i.lookupKey(ctx, backend)
	if err != nil {
		return nil, err
	}

	var openErr, destroyedErr error
	for _, version := range slices.Backward(key.Versions) {
		ref := custodian.Ref(key.Name, version.Number)
		recipient, public, err := recipientOf(version)
		if err != nil { // a destroyed version has no public key
			destroyedErr = fmt.Errorf("age: cannot decrypt: the file was encrypted either to another key or to %s, "+
				"which is %s; try your other identities", ref, version.State)
			continue
		}
		for _, s := range tagged {
			if !s.isFor(recipient) {
				continue
			}
			fileKey, err := s.open(&exchanger{ctx: ctx, custodian: backend, ref: ref, public: public})
			if err == nil {
				return fileKey, nil
			}
			if openErr == nil && !errors.Is(err, age.ErrIncorrectIdentity) {
				openErr = err // keep trying: the file may also be encrypted to another version
			}
		}
	}
	return nil, cmp.Or(openErr, destroyedErr, age.ErrIncorrectIdentity)
}

// Recipient returns the recipient to which new files should be encrypted, which is that of the key's
// newest version. It returns an error if that version is not usable.
func (i *Identity) Recipient(ctx context.Context) (*tag.Recipient, error) {
	if !custodian.IsKeyName(i.Key) {
		return nil, fmt.Errorf("age: invalid key name %.140q: specify the name without a version, "+
			"because one identity decrypts files for all versions", i.Key)
	}
	backend, err := i.Connect(ctx)
	if err != nil {
		return nil, err
	}
	key, err := i.lookupKey(ctx, backend)
	if err != nil {
		return nil, err
	}
	const newestVersion = 0
	version, usable := custodian.Version(key, newestVersion)
	if !usable {
		return nil, fmt.Errorf("age: cannot encrypt to the key's newest version: %s is %s; %s",
			custodian.Ref(key.Name, key.Newest), version.State, hints.For(cause.NewestUnusable))
	}
	recipient, _, err := recipientOf(version)
	return recipient, err
}

// lookupKey fetches the key's metadata, and checks that its type and usage are suitable for age.
func (i *Identity) lookupKey(ctx context.Context, custodian custodian.Custodian) (api.Key, error) {
	key, err := custodian.Key(ctx, i.Key)
	if err != nil {
		return key, err
	}
	if key.Type != "ecdsa-p256" || !slices.Contains(key.Usage, api.VerbDerive) {
		return key, fmt.Errorf("age: key %s has the wrong type or usage for age: %s", i.Key,
			hints.For(cause.NotAnAgeKey))
	}
	return key, nil
}

// recipientOf returns the public key of a key version as a recipient, and as a point.
func recipientOf(version api.KeyVersion) (*tag.Recipient, *ecdsa.PublicKey, error) {
	public, err := x509.ParsePKIXPublicKey(version.Public)
	if err != nil {
		return nil, nil, err
	}
	point, ok := public.(*ecdsa.PublicKey)
	if !ok || point.Curve != elliptic.P256() {
		return nil, nil, errors.New("age: not a P-256 key: use a key of type ecdsa-p256")
	}
	raw, err := point.Bytes()
	if err != nil {
		return nil, nil, err
	}

	// raw is 0x04 || X || Y. age expects the compressed point: 0x02 or 0x03 for the parity of Y, then X.
	x, yParity := raw[1:33], raw[64]&1
	//lint:ignore SA1019 devices cannot decrypt for hybrid recipients, which require ML-KEM
	recipient, err := tag.NewClassicRecipient(append([]byte{0x02 + yParity}, x...))
	return recipient, point, err
}
