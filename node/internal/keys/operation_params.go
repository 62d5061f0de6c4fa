package keys

import (
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MaxInputLen returns the length in bytes of the longest input of one use. A device may accept
// less. All that was encrypted can be decrypted.
func MaxInputLen(verb fsm.Verbs) int {
	if verb == fsm.Decrypt {
		return api.MaxCiphertext
	}
	return api.MaxMessage
}

// isLegacyHash reports whether a hash needs the key's legacy permission. A signature without a hash
// needs it too: under PKCS #1 v1.5 the caller could then sign anything, for example MD5 with
// SHA-1.
func isLegacyHash(hash crypto.Hash) bool {
	return hash == 0 || hash == crypto.MD5 || hash == crypto.SHA1 || hash == crypto.MD5SHA1
}

// ValidateSize refuses a use whose input or additional data is too long for any key.
func (u *Operation) ValidateSize() error {
	if limit := MaxInputLen(u.Verb); len(u.Input) > limit {
		return local.BadRequest("input longer than %d bytes", limit)
	}
	if len(u.Additional) > api.MaxMessage {
		return local.BadRequest("additional data longer than %d bytes", api.MaxMessage)
	}
	return nil
}

// normalise fills in a use's defaults, and refuses what the key's type cannot do or
// its permissions do not cover.
func (u *Operation) normalise(key *fsm.Key) error {
	if err := u.ValidateSize(); err != nil {
		return err
	}
	if u.Verb&fsm.SupportedVerbs(key.Type) != u.Verb || u.Verb&(u.Verb-1) != 0 || u.Verb == 0 {
		return local.BadRequest("a key of type %s cannot %s: it can %s", key.Type, u.Verb, fsm.SupportedVerbs(key.Type))
	}
	var err error
	switch u.Verb {
	case fsm.Sign, fsm.Verify:
		err = u.normaliseSignature(key)
	case fsm.Encrypt, fsm.Decrypt:
		err = u.normaliseEncryption(key)
	case fsm.MAC:
		err = u.normaliseMAC(key)
	case fsm.Derive:
		if u.Hash != 0 || u.Scheme != "" {
			return local.BadRequest("%s takes no hash and no scheme", u.Verb)
		}
		u.normalisePeerKey(key)
	}
	if err != nil {
		return err
	}
	if u.Hash != 0 && !u.Hash.Available() {
		return local.BadRequest("unknown hash")
	}
	family := key.Type.Family()
	wantsHash := family == hsm.FamilyRSA || family == hsm.FamilyEC && u.Verb != fsm.Derive
	if wantsHash && !(u.Verb == fsm.Decrypt && u.Scheme == hsm.PKCS1v15) && isLegacyHash(u.Hash) && !key.Legacy {
		return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("SHA-1, MD5 and unnamed digests need the legacy permission, which key %s lacks", key.Name)}
	}
	return nil
}

// normalisePeerKey gives the peer's key its standard form, which approvers are shown and every member reads.
// The device refuses a key that is damaged.
func (u *Operation) normalisePeerKey(key *fsm.Key) {
	u.Input = publickey.Standard(u.Input)
	if peer, err := publickey.ParsePoint(keytype.Named(key.Type).Curve, u.Input); err == nil {
		if point, err := peer.Bytes(); err == nil {
			u.Input = point
		}
	}
}

// normaliseMAC leaves a hash in the use if, and only if, the key is an HMAC key.
func (u *Operation) normaliseMAC(key *fsm.Key) error {
	own := keytype.Named(key.Type).Hash
	u.Hash = cmp.Or(u.Hash, own)
	switch {
	case own == 0 && (u.Hash != 0 || u.Scheme != ""):
		return local.BadRequest("the mac of an AES key is its CMAC, which takes no hash and no scheme")
	case own != 0 && (!keytype.IsHMACHash(u.Hash) || u.Scheme != ""):
		return local.BadRequest("an HMAC key takes sha256, sha384 or sha512, and no scheme")
	}
	return nil
}

func (u *Operation) normaliseSignature(key *fsm.Key) error {
	standard := device.DefaultScheme(key.Type)
	u.Scheme = cmp.Or(u.Scheme, standard)
	switch key.Type.Family() {
	case hsm.FamilyEd25519, hsm.FamilyMLDSA:
		if u.Scheme != standard || u.Hash != 0 {
			return local.BadRequest("a key of type %s signs the message itself: no hash", key.Type)
		}
		return nil
	case hsm.FamilyEC:
		if u.Scheme != hsm.ECDSA || u.Hash == 0 {
			return local.BadRequest("an ECDSA key signs a digest: name its hash")
		}
	default:
		if u.Scheme != hsm.PKCS1v15 && u.Scheme != hsm.PSS || u.Scheme == hsm.PSS && u.Hash == 0 {
			return local.BadRequest("an RSA key signs with scheme pkcs1v15, or pss and a hash")
		}
	}
	if u.Hash != 0 && u.Hash.Available() && len(u.Input) != u.Hash.Size() {
		return local.BadRequest("a digest of %v has %d bytes, not %d", u.Hash, u.Hash.Size(), len(u.Input))
	}
	return nil
}

func (u *Operation) normaliseEncryption(key *fsm.Key) error {
	if key.Type.Symmetric() {
		if u.Hash != 0 || u.Scheme != "" {
			return local.BadRequest("AES-GCM takes no hash and no scheme")
		}
		return nil
	}
	if u.Scheme == "" {
		u.Scheme = hsm.OAEP
	}
	switch {
	case u.Scheme == hsm.OAEP && u.Hash == 0:
		u.Hash = crypto.SHA256
	case u.Scheme == hsm.PKCS1v15 && u.Verb == fsm.Decrypt && u.Hash == 0 && len(u.Additional) == 0:
	case u.Scheme != hsm.OAEP:
		return local.BadRequest("an RSA key encrypts with scheme oaep; it also decrypts pkcs1v15, without a hash or label")
	}
	return nil
}

// performWithPublicKey does what needs no device: checking a signature and encrypting to a
// public key. done is false for everything else.
func (u *Operation) performWithPublicKey(public crypto.PublicKey) (used OperationResult, done bool, err error) {
	switch {
	case u.Verb == fsm.Verify:
		used.Valid = signature.Verify(public, u.Input, u.Signature, u.Hash, u.Scheme == hsm.PSS)
		return used, true, nil
	case u.Verb == fsm.Encrypt && public != nil:
		key, ok := public.(*rsa.PublicKey)
		if !ok {
			return used, true, local.BadRequest("only RSA public keys encrypt")
		}
		if most := key.Size() - 2*u.Hash.Size() - 2; len(u.Input) > most {
			return used, true, local.BadRequest("the key encrypts %d bytes at most, not %d", most, len(u.Input))
		}
		used.Output, err = rsa.EncryptOAEP(u.Hash.New(), rand.Reader, key, u.Input, u.Additional)
		return used, true, err
	}
	return used, false, nil
}
