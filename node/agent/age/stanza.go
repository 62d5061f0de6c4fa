package age

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"

	"filippo.io/age"
	"filippo.io/age/tag"
	"filippo.io/hpke"

	"github.com/keycustodian/keycustodian/node/agent"
)

// wrappedSize is the length of a wrapped file key: 16 bytes and their authentication tag.
// Bodies of other lengths are refused, so that no body opens under two keys.
const wrappedSize = 32

// The labels of the stanza types that age 1.3 and age 1.4 write.
const (
	labelPrefix = "age-encryption.org/"
	labelV1     = labelPrefix + "p256tag"
	labelV2     = labelPrefix + "p256tagv2"
)

// stanza is a file key wrapped for a P-256 key.
type stanza struct {
	label   string
	tag     []byte // tag of the recipient
	sender  []byte // the ephemeral public key
	wrapped []byte
}

// parseStanzas reads the stanzas of the types p256tag and p256tagv2.
func parseStanzas(all []*age.Stanza) (tagged []stanza, err error) {
	for _, s := range all {
		label := labelPrefix + s.Type
		if label != labelV1 && label != labelV2 {
			continue
		}
		if len(s.Args) != 2 || len(s.Body) != wrappedSize {
			return nil, errMalformed
		}
		keyTag, err1 := base64.RawStdEncoding.Strict().DecodeString(s.Args[0])
		sender, err2 := base64.RawStdEncoding.Strict().DecodeString(s.Args[1])
		if err1 != nil || err2 != nil || len(keyTag) != 4 || len(sender) != 65 {
			return nil, errMalformed
		}
		tagged = append(tagged, stanza{label, keyTag, sender, s.Body})
	}
	return tagged, nil
}

var errMalformed = errors.New("age: a stanza of the file's header is malformed")

func (s stanza) isFor(recipient *tag.Recipient) bool {
	if s.label == labelV2 { // go.mod allows age 1.3, which lacks Recipient.TagV2
		digest := sha256.Sum256(recipient.Bytes())
		expected, err := hkdf.Extract(sha256.New, slices.Concat(s.sender, digest[:]), []byte(s.label))
		return err == nil && bytes.Equal(expected[:4], s.tag)
	}
	expected, err := recipient.Tag(s.sender)
	return err == nil && bytes.Equal(expected, s.tag)
}

// open unwraps the file key. It returns age.ErrIncorrectIdentity where the stanza is for
// another key, whose short tag was the same by chance.
func (s stanza) open(private *exchanger) ([]byte, error) {
	key, err := hpke.NewDHKEMPrivateKey(private)
	if err != nil {
		return nil, err
	}
	r, err := hpke.NewRecipient(s.sender, key, hpke.HKDFSHA256(), hpke.ChaCha20Poly1305(), []byte(s.label))
	if err != nil {
		return nil, fmt.Errorf("age: %s: %w", private.ref, err)
	}
	fileKey, err := r.Open(nil, s.wrapped)
	if err != nil {
		return nil, age.ErrIncorrectIdentity
	}
	return fileKey, nil
}

// exchanger is a version of a key, as a private key that can only agree on secrets.
type exchanger struct {
	ctx       context.Context
	custodian agent.Custodian
	ref       string
	public    *ecdsa.PublicKey
}

func (e *exchanger) Curve() ecdh.Curve { return ecdh.P256() }

func (e *exchanger) PublicKey() *ecdh.PublicKey {
	public, err := e.public.ECDH()
	if err != nil {
		panic("age: a parsed public key is not on its curve")
	}
	return public
}

func (e *exchanger) ECDH(peer *ecdh.PublicKey) ([]byte, error) {
	der, err := x509.MarshalPKIXPublicKey(peer)
	if err != nil {
		return nil, err
	}
	return e.custodian.Derive(e.ctx, e.ref, der)
}
