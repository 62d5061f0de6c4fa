package client

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/subtle"
	"errors"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/node/api"
)

// decrypter implements crypto.Decrypter for an RSA key. Key itself does not, for two reasons. First, crypto/tls
// rejects an ECDSA or Ed25519 key that implements the interface. Second, with an RSA key that implements it, a
// peer could negotiate the RSA key exchange, which is vulnerable to padding oracles.
type decrypter struct{ key *Key }

// Decrypter returns an RSA key as a crypto.Decrypter. Its options are *rsa.OAEPOptions,
// *rsa.PKCS1v15DecryptOptions, or nil for PKCS #1 v1.5. If SessionKeyLen is set, a failed
// decryption returns a random session key, as in crypto/rsa. An observer of the connection to
// the node can still detect the failure from the length of the node's response.
func (k *Key) Decrypter() (crypto.Decrypter, error) {
	if _, ok := k.public.(*rsa.PublicKey); !ok {
		return nil, fmt.Errorf("client: crypto.Decrypter requires an RSA key, not a key of type %.40s", k.info.Type)
	}
	return decrypter{k}, nil
}

func (d decrypter) Public() crypto.PublicKey { return d.key.public }

func (d decrypter) Decrypt(_ io.Reader, ciphertext []byte, opts crypto.DecrypterOpts) ([]byte, error) {
	request := api.DecryptRequest{Key: d.key.ref, Ciphertext: ciphertext}
	sessionKeyLen := 0
	switch o := opts.(type) {
	case *rsa.OAEPOptions:
		if o.MGFHash != 0 && o.MGFHash != o.Hash {
			return nil, errors.New("client: decrypt: MGF1 must use the same hash as OAEP: " +
				"leave OAEPOptions.MGFHash unset")
		}
		name, err := hashName(o.Hash)
		if err != nil {
			return nil, err
		}
		request.Scheme, request.Hash, request.Additional = api.SchemeOAEP, name, o.Label
	//lint:ignore SA1019 some programs have such ciphertexts; OAEP is the default
	case *rsa.PKCS1v15DecryptOptions:
		request.Scheme, sessionKeyLen = api.SchemePKCS1v15, o.SessionKeyLen
	case nil:
		request.Scheme = api.SchemePKCS1v15
	default:
		return nil, fmt.Errorf("client: decrypt: options of type %T are not supported: "+
			"pass *rsa.OAEPOptions or *rsa.PKCS1v15DecryptOptions", opts)
	}

	response, err := d.key.client.KeyDecrypt(d.key.ctx, request)
	if sessionKeyLen <= 0 {
		return response.Plaintext, err
	}
	if err != nil && !errors.Is(err, &api.Error{Code: api.CodeDecryption}) {
		return nil, err
	}

	// As in crypto/rsa, the result must not reveal whether the padding was valid. Start with a random key, and
	// overwrite it in constant time if the plaintext has the expected length.
	key := make([]byte, sessionKeyLen)
	rand.Read(key)
	lengthMatches := subtle.ConstantTimeEq(int32(len(response.Plaintext)), int32(sessionKeyLen))
	padded := make([]byte, sessionKeyLen)
	copy(padded, response.Plaintext)
	subtle.ConstantTimeCopy(lengthMatches, key, padded)
	clear(padded)
	clear(response.Plaintext)
	return key, nil
}
