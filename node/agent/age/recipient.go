package age

import (
	"crypto/ecdsa"
	"encoding/base64"

	"filippo.io/age"
	"filippo.io/age/tag"
	"filippo.io/hpke"
)

// A Recipient encrypts files to one version of a key. It implements age.Recipient.
//
// It always writes the stanza p256tagv2. The recipients of age 1.3, which a program may be built with, write p256tag,
// whose tag lets an observer link the files of one recipient.
type Recipient struct {
	tagged *tag.Recipient
	public *ecdsa.PublicKey
}

// String returns the recipient in the form age1tag1..., which age --recipient accepts.
func (r *Recipient) String() string { return r.tagged.String() }

// Wrap encrypts a file key to the recipient.
func (r *Recipient) Wrap(fileKey []byte) ([]*age.Stanza, error) {
	point, err := r.public.ECDH()
	if err != nil {
		return nil, err
	}
	key, err := hpke.NewDHKEMPublicKey(point)
	if err != nil {
		return nil, err
	}
	sender, sealer, err := hpke.NewSender(key, hpke.HKDFSHA256(), hpke.ChaCha20Poly1305(), []byte(labelV2))
	if err != nil {
		return nil, err
	}
	wrapped, err := sealer.Seal(nil, fileKey)
	if err != nil {
		return nil, err
	}
	keyTag, err := computeTagV2(r.tagged, sender)
	if err != nil {
		return nil, err
	}
	encode := base64.RawStdEncoding.EncodeToString
	return []*age.Stanza{{Type: typeV2, Args: []string{encode(keyTag), encode(sender)}, Body: wrapped}}, nil
}
