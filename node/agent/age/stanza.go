package age

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/hpke"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"

	"filippo.io/age"
	"filippo.io/age/tag"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// wrappedSize is the length of a wrapped file key: 16 bytes of key and a 16-byte authentication tag.
// Other lengths are rejected, so that an attacker cannot craft a body that decrypts under two keys.
const wrappedSize = 32

const (
	tagSize   = 4  // bytes of a recipient's tag
	pointSize = 65 // bytes of an uncompressed P-256 point
)

// The labels of the stanza types that age 1.3 and age 1.4 write.
const (
	labelPrefix = "age-encryption.org/"
	labelV1     = labelPrefix + "p256tag"
	labelV2     = labelPrefix + "p256tagv2"
)

// A stanza is an entry in an age file's header. It holds the file key, encrypted to a P-256 key with
// HPKE (hybrid public key encryption, RFC 9180).
type stanza struct {
	label   string // labelV1 or labelV2
	tag     []byte // a short hash that identifies the recipient
	sender  []byte // the ephemeral public key, as an uncompressed point
	wrapped []byte // the encrypted file key
}

// parseStanzas parses the stanzas of type p256tag or p256tagv2, and ignores all others.
func parseStanzas(all []*age.Stanza) (tagged []stanza, err error) {
	for _, s := range all {
		label := labelPrefix + s.Type
		if label != labelV1 && label != labelV2 {
			continue
		}
		if len(s.Args) != 2 || len(s.Body) != wrappedSize {
			return nil, errMalformed
		}
		keyTag, err := base64.RawStdEncoding.Strict().DecodeString(s.Args[0])
		if err != nil || len(keyTag) != tagSize {
			return nil, errMalformed
		}
		sender, err := base64.RawStdEncoding.Strict().DecodeString(s.Args[1])
		if err != nil || len(sender) != pointSize {
			return nil, errMalformed
		}
		tagged = append(tagged, stanza{label, keyTag, sender, s.Body})
	}
	return tagged, nil
}

var errMalformed = errors.New("age: a stanza of the file's header is malformed: the encrypted file may be damaged")

// isFor reports whether the stanza's tag matches recipient. Tags are short, so false matches can occur.
func (s stanza) isFor(recipient *tag.Recipient) bool {
	computeTag := recipient.Tag
	if s.label == labelV2 {
		computeTag = recipient.TagV2
	}
	expected, err := computeTag(s.sender)
	return err == nil && bytes.Equal(expected, s.tag)
}

// open unwraps the file key. It returns age.ErrIncorrectIdentity if decryption fails, as it does when
// the stanza is for another key whose tag happens to match.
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

// An exchanger presents a key version as an ECDH private key, whose key agreement runs in the cluster.
type exchanger struct {
	ctx       context.Context
	custodian custodian.Custodian
	ref       string // the key version, as NAME@VERSION
	public    *ecdsa.PublicKey
}

func (e *exchanger) Curve() ecdh.Curve { return ecdh.P256() }

func (e *exchanger) PublicKey() *ecdh.PublicKey {
	public, err := e.public.ECDH()
	if err != nil {
		panic("age: internal error: a parsed public key is not on its curve")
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
