package api

import (
	"crypto"
	"fmt"
)

// Names of schemes and hashes in requests.
const (
	SchemePSS      = "pss"      // salt as long as the hash, MGF1 with the same hash
	SchemePKCS1v15 = "pkcs1v15" // the default of RSA signatures
	SchemeOAEP     = "oaep"     // the default of RSA decryption

	SHA256 = "sha256"
	SHA384 = "sha384"
	SHA512 = "sha512"
	SHA1   = "sha1" // legacy keys only
	MD5    = "md5"  // legacy keys only
)

// hashes are the digests that a request may name.
var hashes = []struct {
	name string
	hash crypto.Hash
}{{SHA256, crypto.SHA256}, {SHA384, crypto.SHA384}, {SHA512, crypto.SHA512}, {SHA1, crypto.SHA1}, {MD5, crypto.MD5}}

// HashNamed returns the hash that requests call name; 0 for the empty name.
func HashNamed(name string) (crypto.Hash, error) {
	if name == "" {
		return 0, nil
	}
	for _, h := range hashes {
		if h.name == name {
			return h.hash, nil
		}
	}
	return 0, fmt.Errorf("api: unknown hash %.40q: one of sha256, sha384, sha512, and for legacy keys sha1, md5", name)
}

// HashName returns a hash's name in requests; empty for 0 and for a hash that requests cannot
// name.
func HashName(hash crypto.Hash) string {
	for _, h := range hashes {
		if h.hash == hash {
			return h.name
		}
	}
	return ""
}

// Item is one of 1 to 1000 inputs of a request to sign, encrypt, decrypt or make a MAC. All get the same version of the
// key. Limits and audit records count each item. A key that needs approvals for the operation refuses items with
// bad_request, and so do nodes up to 0.4.0: send one request for each then.
type Item struct {
	// Input is the digest, message, plaintext or ciphertext.
	Input []byte `json:"input"`
	// Additional as in a request to encrypt or decrypt.
	Additional []byte `json:"additional,omitempty"`
}

// Result is the outcome of the item at the same place. There may be fewer results than items, but at least one: the node
// begins no further item after a second, or after an error that is not about an input. Send the others again.
type Result struct {
	// Output is the signature, MAC, ciphertext or plaintext.
	Output []byte `json:"output,omitzero"`
	// Error is set if the item has failed.
	Error *Error `json:"error,omitempty"`
}

// SignRequest signs one or several inputs with one version.
type SignRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Inputs are digests of Hash, or whole messages for Ed25519; 1 to 1000.
	Inputs [][]byte `json:"inputs"`
	// Hash that made the digests: "sha256", "sha384", "sha512"; empty for
	// Ed25519.
	Hash string `json:"hash,omitempty"`
	// Scheme of RSA: "pkcs1v15" (the default) or "pss".
	Scheme string `json:"scheme,omitempty"`
	// Here lets only the device of the node that is asked sign. Otherwise
	// another node's device signs if that is expected to be done sooner, or
	// if this one fails.
	Here bool `json:"here,omitempty"`
	// Message is the bytes whose digest the one input is; for Ed25519 the input once more. If approvals
	// are missing, the approvers can read it, unless it has more than 262144 bytes. Send it only after an
	// answer with "wants_message": nodes of earlier versions refuse the field.
	Message []byte `json:"message,omitempty"`
	// Items take the place of Inputs, which must then be empty. Each gets its own result or error.
	Items []Item `json:"items,omitempty"`
}

// SignResponse has the signatures in the order of the inputs. An RSA signature is as long as
// the modulus, an ECDSA one is ASN.1 DER, an Ed25519 one has 64 bytes.
type SignResponse struct {
	// Key is the name.
	Key string `json:"key"`
	// Version that signed.
	Version    uint32   `json:"version"`
	Signatures [][]byte `json:"signatures"`
	// Results answer a request with items.
	Results []Result `json:"results,omitempty"`
}

// VerifyRequest checks a signature under the replicated public key.
type VerifyRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Input is the digest, or the whole message for Ed25519.
	Input []byte `json:"input"`
	// Signature from a sign response.
	Signature []byte `json:"signature"`
	// Hash that made the digest; empty for Ed25519.
	Hash string `json:"hash,omitempty"`
	// Scheme of RSA: "pkcs1v15" (the default) or "pss".
	Scheme string `json:"scheme,omitempty"`
}

// VerifyResponse says whether the signature is valid.
type VerifyResponse struct {
	// Valid is true where the signature is good.
	Valid bool `json:"valid"`
	// Version under whose public key it was checked.
	Version uint32 `json:"version"`
}

// EncryptRequest encrypts with an AES key (AES-GCM) or under an RSA public key
// (OAEP).
type EncryptRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Plaintext, up to 262144 bytes for AES; for RSA as long as OAEP allows.
	Plaintext []byte `json:"plaintext"`
	// Additional is authenticated by AES-GCM and is the label of OAEP.
	Additional []byte `json:"additional,omitempty"`
	// Hash of OAEP; empty is "sha256".
	Hash string `json:"hash,omitempty"`
	// Confirm makes the node first ask a majority for the newest version, for about a second. It encrypts in any case,
	// and the answer's state age is 0 if a majority has answered. Nodes up to 0.4.0 refuse it with bad_request.
	Confirm bool `json:"confirm,omitempty"`
	// Items take the place of Plaintext and Additional, which must then be empty. Each gets its own result or error.
	Items []Item `json:"items,omitempty"`
}

// EncryptResponse is the ciphertext.
type EncryptResponse struct {
	// Version that encrypted; keep it with the ciphertext.
	Version uint32 `json:"version"`
	// Ciphertext is nonce (12) || ciphertext || tag (16) for AES, and as long
	// as the modulus for RSA.
	Ciphertext []byte `json:"ciphertext"`
	// Results answer a request with items.
	Results []Result `json:"results,omitempty"`
}

// DecryptRequest decrypts a ciphertext.
type DecryptRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Ciphertext from an encrypt response, up to 262172 bytes.
	Ciphertext []byte `json:"ciphertext"`
	// Additional as in the encrypt request.
	Additional []byte `json:"additional,omitempty"`
	// Scheme of RSA: "oaep" (the default) or "pkcs1v15".
	Scheme string `json:"scheme,omitempty"`
	// Hash of OAEP; empty is "sha256".
	Hash string `json:"hash,omitempty"`
	// Items take the place of Ciphertext and Additional, which must then be empty. Each gets its own result or error.
	Items []Item `json:"items,omitempty"`
}

// DecryptResponse is the plaintext.
type DecryptResponse struct {
	// Version that decrypted.
	Version   uint32 `json:"version"`
	Plaintext []byte `json:"plaintext"`
	// Results answer a request with items.
	Results []Result `json:"results,omitempty"`
}

// DeriveRequest agrees on a shared secret with a peer by ECDH.
type DeriveRequest struct {
	// Key is NAME or NAME@VERSION of an ECDSA key.
	Key string `json:"key"`
	// Peer is the peer's DER SubjectPublicKeyInfo on the same curve.
	Peer []byte `json:"peer"`
}

// DeriveResponse is the raw shared secret: pass it through a KDF before use.
type DeriveResponse struct {
	// Version that agreed.
	Version uint32 `json:"version"`
	// Shared is the X coordinate of the shared point, as long as the curve's
	// field.
	Shared []byte `json:"shared"`
}

// MACRequest computes an AES-CMAC or an HMAC.
type MACRequest struct {
	// Key is NAME or NAME@VERSION of an AES key or an HMAC key.
	Key string `json:"key"`
	// Message, up to 262144 bytes.
	Message []byte `json:"message"`
	// Hash of an HMAC: "sha256", "sha384" or "sha512". The default is the one that is as long as the key.
	Hash string `json:"hash,omitempty"`
	// Items take the place of Message, which must then be empty. Each gets its own result or error.
	Items []Item `json:"items,omitempty"`
}

// MACResponse is the AES-CMAC or the HMAC.
type MACResponse struct {
	// Version that computed it.
	Version uint32 `json:"version"`
	// MAC: 16 bytes of AES-CMAC, or an HMAC that is as long as its hash.
	MAC []byte `json:"mac"`
	// Results answer a request with items.
	Results []Result `json:"results,omitempty"`
}

// RandomQuery asks for random bytes of the node's device.
type RandomQuery struct {
	// Bytes is how many, 1 to 65536.
	Bytes int `query:"bytes"`
}

// RandomResponse has the random bytes.
type RandomResponse struct {
	Random []byte `json:"random"`
}
