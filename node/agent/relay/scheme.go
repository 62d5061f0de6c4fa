package relay

import (
	"crypto"
	"crypto/rsa"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
)

// These are the values of scheme.Padding. The field is empty for a signature that specifies only a hash.
const (
	paddingPSS   = "pss"
	paddingOAEP  = "oaep"
	paddingPKCS1 = "pkcs1"
)

// scheme is the wire form of the options for signing or for RSA decryption.
type scheme struct {
	Padding    string `json:"padding,omitempty"`
	Hash       string `json:"hash,omitempty"`
	SaltLength int    `json:"salt_length,omitempty"`
	Label      []byte `json:"label,omitempty"`
}

// schemeOf converts a crypto.SignerOpts or crypto.DecrypterOpts to its wire form. It rejects options that a scheme
// cannot represent, so that none is silently dropped.
func schemeOf(options any) (*scheme, error) {
	switch o := options.(type) {
	case crypto.Hash:
		return &scheme{Hash: hashName(o)}, nil
	case *rsa.PSSOptions:
		return &scheme{Padding: paddingPSS, Hash: hashName(o.Hash), SaltLength: o.SaltLength}, nil
	case *rsa.OAEPOptions:
		if o.MGFHash == 0 || o.MGFHash == o.Hash {
			return &scheme{Padding: paddingOAEP, Hash: hashName(o.Hash), Label: o.Label}, nil
		}
	//lint:ignore SA1019 some programs have such ciphertexts
	case *rsa.PKCS1v15DecryptOptions:
		if o.SessionKeyLen == 0 {
			return &scheme{Padding: paddingPKCS1}, nil
		}
	}
	return nil, &api.Error{Code: api.CodeUnsupported,
		Message: fmt.Sprintf("the PKCS #11 relay does not support these options of type %T", options)}
}

func hashName(h crypto.Hash) string {
	if h == 0 {
		return ""
	}
	return h.String()
}

// hash returns the hash function that s names, and reports whether the name is known. An empty name yields 0 and true.
func (s *scheme) hash() (crypto.Hash, bool) {
	for h := range crypto.BLAKE2b_512 + 1 { // every crypto.Hash from 0 up to and including BLAKE2b_512
		if hashName(h) == s.Hash {
			return h, true
		}
	}
	return 0, false
}

// signerOpts converts s to signing options. It rejects fields that do not apply to the padding.
//
// It also requires a hash, which rules out Ed25519 keys, since they sign unhashed messages. A relay serves the
// agent's PKCS #11 token, which does not expose such keys, so the relay must not be able to use them either.
func (s *scheme) signerOpts() (crypto.SignerOpts, error) {
	if s != nil && s.Hash != "" && len(s.Label) == 0 {
		switch h, known := s.hash(); {
		case known && s.Padding == "" && s.SaltLength == 0:
			return h, nil
		case known && s.Padding == paddingPSS:
			return &rsa.PSSOptions{Hash: h, SaltLength: s.SaltLength}, nil
		}
	}
	return nil, unsupported("this signature scheme")
}

// decrypterOpts converts s to RSA decryption options. It rejects fields that do not apply to the padding.
func (s *scheme) decrypterOpts() (crypto.DecrypterOpts, error) {
	if s != nil && s.SaltLength == 0 {
		switch h, known := s.hash(); {
		case known && s.Padding == paddingOAEP:
			return &rsa.OAEPOptions{Hash: h, Label: s.Label}, nil
		case s.Padding == paddingPKCS1 && s.Hash == "" && len(s.Label) == 0:
			//lint:ignore SA1019 some programs have such ciphertexts
			return &rsa.PKCS1v15DecryptOptions{}, nil
		}
	}
	return nil, unsupported("this decryption scheme")
}
