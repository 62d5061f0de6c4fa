package keys

import (
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"math/bits"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MaxInputLen returns the maximum length in bytes of the input of an operation. A particular device
// may accept less. The limit is higher for decryption, to allow for the nonce and tag that encryption
// adds to the longest message.
func MaxInputLen(verb fsm.Verbs) int {
	if verb == fsm.Decrypt {
		return api.MaxCiphertext
	}
	return api.MaxMessage
}

// isLegacyHash reports whether hash may be used only with a key that has the legacy permission
// ([fsm.Key.Legacy]). That includes 0, meaning no hash: with PKCS #1 v1.5, the caller could then sign
// arbitrary bytes, such as the concatenation of an MD5 and a SHA-1 digest.
func isLegacyHash(hash crypto.Hash) bool {
	return hash == 0 || hash == crypto.MD5 || hash == crypto.SHA1 || hash == crypto.MD5SHA1
}

// ValidateSize returns an error if op's input or additional data exceeds the limit that applies to
// every type of key.
func (op *Operation) ValidateSize() error {
	if limit := MaxInputLen(op.Verb); len(op.Input) > limit {
		return local.BadRequest("the input must not be longer than %d bytes", limit)
	}
	if len(op.Additional) > api.MaxMessage {
		return local.BadRequest("the additional data (AAD) must not be longer than %d bytes", api.MaxMessage)
	}
	return nil
}

// normalise validates op for the given key, and fills in the default hash and scheme. It rejects what
// the key's type does not support, and weak hashes unless the key has the legacy permission.
func (op *Operation) normalise(key *fsm.Key) error {
	if err := op.ValidateSize(); err != nil {
		return err
	}
	supported := fsm.SupportedVerbs(key.Type)
	isSingleVerb := bits.OnesCount64(uint64(op.Verb)) == 1 // op.Verb is a bit set
	if !isSingleVerb || op.Verb&supported == 0 {
		return local.BadRequest("a key of type %s cannot %s: it can %s", key.Type, op.Verb, supported)
	}

	var err error
	switch op.Verb {
	case fsm.Sign, fsm.Verify:
		err = op.normaliseSignature(key)
	case fsm.Encrypt, fsm.Decrypt:
		err = op.normaliseEncryption(key)
	case fsm.MAC:
		err = op.normaliseMAC(key)
	case fsm.Derive:
		if op.Hash != 0 || op.Scheme != "" {
			return local.BadRequest("%s does not accept a hash or a scheme", op.Verb)
		}
		op.normalisePeerKey(key)
		err = validatePeerKey(keytype.ByName(key.Type), op.Input)
	}
	if err != nil {
		return err
	}

	if op.Hash != 0 && !op.Hash.Available() {
		return local.BadRequest("unknown hash algorithm: use sha256, sha384 or sha512")
	}
	if op.involvesHash(key) && isLegacyHash(op.Hash) && !key.Legacy {
		return &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("SHA-1, MD5 and digests of an unspecified hash need the legacy permission, "+
				"which key %s does not have: use SHA-256 or a stronger hash", key.Name),
		}
	}
	return nil
}

// involvesHash reports whether op is an RSA or ECDSA signature operation, or uses OAEP. These are the
// operations for which a legacy hash requires the legacy permission. HMAC is not among them, because
// normaliseMAC accepts no legacy hash for it.
func (op *Operation) involvesHash(key *fsm.Key) bool {
	switch key.Type.Family() {
	case hsm.FamilyRSA:
		isPKCS1Decryption := op.Verb == fsm.Decrypt && op.Scheme == hsm.PKCS1v15
		return !isPKCS1Decryption
	case hsm.FamilyEC:
		return op.Verb != fsm.Derive
	}
	return false
}

// normalisePeerKey converts the input of a key agreement, the peer's public key, to its standard
// encoding with an uncompressed point. That is the form that approvers are shown and that every member
// can parse. An invalid key is left as it is, for [validatePeerKey] or the device to reject.
func (op *Operation) normalisePeerKey(key *fsm.Key) {
	// The input is either a SubjectPublicKeyInfo (SPKI) or a bare point on the key's curve. Each of the two
	// steps converts one form and leaves the other unchanged.
	op.Input = publickey.NormaliseSPKI(op.Input)
	if peer, err := publickey.ParsePoint(keytype.ByName(key.Type).Curve, op.Input); err == nil {
		if point, err := keytype.MarshalPoint(peer); err == nil {
			op.Input = point
		}
	}
}

// validatePeerKey checks that the normalised public key of a peer is on the key's curve. A device that
// multiplied a point on a weaker curve would reveal part of its private key. The check applies only to
// generic curves, which are those that the Go standard library does not implement.
func validatePeerKey(keyType keytype.Type, peer []byte) error {
	if !keyType.Generic {
		return nil
	}
	public, err := keytype.ParsePublic(peer)
	if err != nil {
		public, err = keytype.ParsePoint(keyType.Curve, peer)
	}
	if err != nil || keytype.FromPublicKey(public).Name != keyType.Name {
		return local.BadRequest("the peer's public key is not on the key's curve, %s", keyType.Curve.Params().Name)
	}
	return nil
}

// normaliseMAC validates the parameters of a MAC. On success, op.Hash is set for an HMAC key, by
// default to the hash of the key's type, and is 0 for an AES key.
func (op *Operation) normaliseMAC(key *fsm.Key) error {
	keyHash := keytype.ByName(key.Type).Hash // the hash of an HMAC key's type; 0 for an AES key
	op.Hash = cmp.Or(op.Hash, keyHash)
	isHMAC := keyHash != 0
	switch {
	case !isHMAC && (op.Hash != 0 || op.Scheme != ""):
		return local.BadRequest("an AES key computes a CMAC, which does not accept a hash or a scheme")
	case isHMAC && (!keytype.IsHMACHash(op.Hash) || op.Scheme != ""):
		return local.BadRequest("an HMAC key requires the hash sha256, sha384 or sha512, and does not accept a scheme")
	}
	return nil
}

// normaliseSignature sets the default scheme for signing or verifying, and checks that the scheme, the
// hash and the length of the digest suit the key.
func (op *Operation) normaliseSignature(key *fsm.Key) error {
	defaultScheme := device.DefaultScheme(key.Type)
	op.Scheme = cmp.Or(op.Scheme, defaultScheme)
	switch key.Type.Family() {
	case hsm.FamilyEd25519, hsm.FamilyMLDSA:
		if op.Scheme != defaultScheme || op.Hash != 0 {
			return local.BadRequest("a key of type %s signs the message itself: omit the hash and scheme", key.Type)
		}
		return nil
	case hsm.FamilyEC:
		if op.Scheme != hsm.ECDSA || op.Hash == 0 {
			return local.BadRequest("an ECDSA key signs a digest: specify its hash algorithm, such as sha256. " +
				"The only valid scheme is ecdsa, the default")
		}
	default: // RSA
		valid := op.Scheme == hsm.PKCS1v15 || (op.Scheme == hsm.PSS && op.Hash != 0)
		if !valid {
			return local.BadRequest("signing with an RSA key requires the scheme pkcs1v15 or pss. " +
				"With pss, you must also specify a hash")
		}
	}

	// Size can panic for an unavailable hash, so skip such a hash here. normalise rejects it afterwards.
	if op.Hash != 0 && op.Hash.Available() && len(op.Input) != op.Hash.Size() {
		return local.BadRequest("a %v digest must be %d bytes, not %d", op.Hash, op.Hash.Size(), len(op.Input))
	}
	return nil
}

// normaliseEncryption validates the parameters for encrypting or decrypting. An AES key uses GCM. An
// RSA key defaults to OAEP with SHA-256, and supports PKCS #1 v1.5 only for decryption.
func (op *Operation) normaliseEncryption(key *fsm.Key) error {
	if key.Type.Symmetric() {
		if op.Hash != 0 || op.Scheme != "" {
			return local.BadRequest("AES-GCM does not accept a hash or a scheme")
		}
		return nil
	}

	if op.Scheme == "" {
		op.Scheme = hsm.OAEP
	}
	if op.Scheme == hsm.OAEP {
		if op.Hash == 0 {
			op.Hash = crypto.SHA256
		}
		return nil
	}
	isPKCS1Decryption := op.Verb == fsm.Decrypt && op.Scheme == hsm.PKCS1v15
	if isPKCS1Decryption && op.Hash == 0 && len(op.Additional) == 0 {
		return nil
	}
	return local.BadRequest(
		"an RSA key requires the scheme oaep; pkcs1v15 is supported only for decryption. " +
			"With pkcs1v15, omit the hash and the label")
}

// performWithPublicKey performs an operation that needs no device: it verifies a signature, or encrypts
// to a public key. It does nothing for any other operation. op must have been normalised.
func (op *Operation) performWithPublicKey(public crypto.PublicKey) (result OperationResult, err error) {
	switch {
	case op.Verb == fsm.Verify:
		result.Valid = signature.Verify(public, op.Input, op.Signature, op.Hash, op.Scheme == hsm.PSS)
	case op.Verb == fsm.Encrypt && public != nil:
		key, ok := public.(*rsa.PublicKey)
		if !ok {
			return result, local.BadRequest("public-key encryption requires an RSA key")
		}
		// This is the maximum message length of OAEP (RFC 8017, section 7.1.1).
		if maxLen := key.Size() - 2*op.Hash.Size() - 2; len(op.Input) > maxLen {
			return result, local.BadRequest("the key can encrypt at most %d bytes, but the input has %d: "+
				"use an AES key for larger inputs",
				maxLen, len(op.Input))
		}
		result.Output, err = rsa.EncryptOAEP(op.Hash.New(), rand.Reader, key, op.Input, op.Additional)
	}
	return result, err
}
