package pkcs11

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxCiphertext is the longest ciphertext that a cluster decrypts in one call, in bytes.
const maxCiphertext = 256<<10 + gcmTagSize

// decryption is the state of a single-part or multi-part decryption.
type decryption struct {
	mechanism mechanism
	key       *object
	data      []byte // the ciphertext received so far
}

func (d *decryption) update(data []byte) error {
	if len(d.data)+len(data) > maxCiphertext {
		return refuse(ckrEncryptedDataLenRange, "the ciphertext is longer than the limit of %d bytes", maxCiphertext)
	}
	d.data = append(d.data, data...)
	return nil
}

// maxPlaintextSize returns an upper bound for the plaintext's length. For RSA, it is the size of
// the modulus, which is also the required length of the ciphertext.
func (d *decryption) maxPlaintextSize() int {
	if public, ok := d.key.public.(*rsa.PublicKey); ok {
		return public.Size()
	}
	return max(0, len(d.data)-gcmTagSize)
}

// decryptReturnValues maps the cluster's error codes to the PKCS #11 return values (CKR_*) that are specific to
// decryption. For other codes, mapClusterError uses defaultReturnValues.
var decryptReturnValues = map[api.Code]returnValue{
	api.CodeBadRequest: ckrEncryptedDataInvalid,
	api.CodeTooLarge:   ckrEncryptedDataLenRange,
}

// decrypt has the cluster decrypt the buffered ciphertext with AES-GCM, RSA-OAEP or PKCS #1 v1.5.
func (d *decryption) decrypt(ctx context.Context, custodian Custodian) ([]byte, error) {
	if d.mechanism.kind == ckmAESGCM {
		plain, err := custodian.Decrypt(ctx, d.key.ref, slices.Concat(d.mechanism.nonce, d.data), d.mechanism.aad)
		return plain, mapClusterError(err, decryptReturnValues)
	}
	// The remaining mechanisms use RSA, whose ciphertext must be exactly as long as the modulus.
	if len(d.data) != d.maxPlaintextSize() {
		return nil, refuse(ckrEncryptedDataLenRange,
			"the ciphertext is %d bytes long, but this RSA key requires exactly %d: "+
				"check that it is raw binary and was encrypted for this key", len(d.data), d.maxPlaintextSize())
	}
	//lint:ignore SA1019 some programs have such ciphertexts
	var options crypto.DecrypterOpts = &rsa.PKCS1v15DecryptOptions{}
	if d.mechanism.kind == ckmRSAOAEP {
		options = &rsa.OAEPOptions{Hash: d.mechanism.paddingHash, Label: d.mechanism.label}
	}
	plain, err := custodian.DecryptRSA(ctx, d.key.ref, d.data, options)
	return plain, mapClusterError(err, decryptReturnValues)
}

// deriveSharedSecret has the cluster perform ECDH between key and the peer's public point in m.
func deriveSharedSecret(ctx context.Context, custodian Custodian, m mechanism, key *object) ([]byte, error) {
	own, ok := key.public.(*ecdsa.PublicKey)
	if !ok {
		return nil, ckrKeyTypeInconsistent
	}
	public, err := publickey.ParsePKCS11Point(own.Curve, m.peer)
	if err != nil {
		return nil, refuse(ckrMechanismParamInvalid, "invalid ECDH peer public key: %w", err)
	}
	peer, err := keytype.MarshalPublic(public)
	if err != nil {
		return nil, refuse(ckrMechanismParamInvalid, "invalid ECDH peer public key: %w", err)
	}
	shared, err := custodian.Derive(ctx, key.ref, peer)
	return shared, mapClusterError(err, nil)
}
