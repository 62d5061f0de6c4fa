package api

import (
	"crypto"
	"fmt"
)

// These are the names of RSA padding schemes and hash functions in requests.
const (
	SchemePSS      = "pss"      // salt as long as the hash, MGF1 with the same hash
	SchemePKCS1v15 = "pkcs1v15" // the default for RSA signatures
	SchemeOAEP     = "oaep"     // the default for RSA decryption

	SHA256 = "sha256"
	SHA384 = "sha384"
	SHA512 = "sha512"
	SHA1   = "sha1" // legacy keys only
	MD5    = "md5"  // legacy keys only
)

// hashes lists the hash functions that a request may specify.
var hashes = []struct {
	name string
	hash crypto.Hash
}{{SHA256, crypto.SHA256}, {SHA384, crypto.SHA384}, {SHA512, crypto.SHA512}, {SHA1, crypto.SHA1}, {MD5, crypto.MD5}}

// HashNamed returns the hash function with the given API name. It returns 0 if name is empty.
func HashNamed(name string) (crypto.Hash, error) {
	if name == "" {
		return 0, nil
	}
	for _, h := range hashes {
		if h.name == name {
			return h.hash, nil
		}
	}
	return 0, fmt.Errorf(
		"api: unknown hash %.40q: must be sha256, sha384 or sha512 (legacy keys also accept sha1 and md5)", name)
}

// HashName returns the API name of a hash function. It returns "" for 0 and for an unsupported hash function.
func HashName(hash crypto.Hash) string {
	for _, h := range hashes {
		if h.hash == hash {
			return h.name
		}
	}
	return ""
}

// Item is one input of a batch request to sign, encrypt, decrypt or compute a MAC. A batch has 1 to 1000 items, which
// all use the same key version, except that each ciphertext finds its own as a DecryptRequest describes.
// Limits and audit records count each item. A batch fails with the code "bad_request" if
// the operation requires approvals. In that case, send a separate request for each input.
type Item struct {
	// Input is the digest, message, plaintext or ciphertext.
	Input []byte `json:"input"`
	// Additional is the additional data, as in an encrypt or decrypt request.
	Additional []byte `json:"additional,omitempty"`
}

// Result is the outcome of the batch item with the same index. A response has at least one result, but may
// have fewer results than items: the node starts no further item after one second, or after an error that
// is not specific to an input. Resend the items that have no result.
type Result struct {
	// Output is the signature, MAC, ciphertext or plaintext.
	Output []byte `json:"output,omitzero"`
	// Error is set if the item has failed.
	Error *Error `json:"error,omitempty"`
}

// SignRequest signs one or more inputs with the same key version.
type SignRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Inputs are 1 to 1000 digests computed with Hash, or whole messages for Ed25519.
	Inputs [][]byte `json:"inputs"`
	// Hash is the hash function that produced the digests: "sha256", "sha384" or "sha512". It is empty for Ed25519.
	Hash string `json:"hash,omitempty"`
	// Scheme is the RSA signature scheme: "pkcs1v15" (the default) or "pss".
	Scheme string `json:"scheme,omitempty"`
	// Here requires the receiving node to sign with its own device. Otherwise the node forwards the request if
	// another node's device is expected to finish sooner, or if its own device fails.
	Here bool `json:"here,omitempty"`
	// Message shows approvers what would be signed, if the key requires approvals. It is the message whose digest is
	// the request's single input or, for Ed25519, the input itself. Approvers can read it while approvals are pending,
	// unless it exceeds 262144 bytes. An error response with "wants_message" asks for it.
	Message []byte `json:"message,omitempty"`
	// Items is a batch in which each input has its own result or error. If it is set, Inputs must be empty.
	Items []Item `json:"items,omitempty"`
}

// SignResponse contains the signatures, in the order of the inputs. An RSA signature is as long as the
// modulus, an ECDSA signature is encoded in ASN.1 DER, and an Ed25519 signature is 64 bytes long.
type SignResponse struct {
	// Key is the key's name.
	Key string `json:"key"`
	// Version is the key version that was used.
	Version    uint32   `json:"version"`
	Signatures [][]byte `json:"signatures"`
	// Results contains the outcomes of the request's Items.
	Results []Result `json:"results,omitempty"`
}

// VerifyRequest verifies a signature with the public key from the replicated state.
type VerifyRequest struct {
	// Key is NAME@VERSION, or NAME for any enabled version. If none of those made the signature, and the newest version
	// is not enabled, the request fails with the code "wrong_state".
	Key string `json:"key"`
	// Input is the digest, or the whole message for Ed25519.
	Input []byte `json:"input"`
	// Signature is the signature, encoded as in a sign response.
	Signature []byte `json:"signature"`
	// Hash is the hash function that produced the digest. It is empty for Ed25519.
	Hash string `json:"hash,omitempty"`
	// Scheme is the RSA signature scheme: "pkcs1v15" (the default) or "pss".
	Scheme string `json:"scheme,omitempty"`
}

// VerifyResponse is the result of a VerifyRequest.
type VerifyResponse struct {
	// Valid is true if the signature is valid.
	Valid bool `json:"valid"`
	// Version is the key version that made a valid signature. Otherwise it is the requested or the newest version.
	Version uint32 `json:"version"`
}

// EncryptRequest encrypts with an AES key (AES-GCM) or under an RSA public key
// (OAEP).
type EncryptRequest struct {
	// Key is NAME or NAME@VERSION.
	Key string `json:"key"`
	// Plaintext is the data to encrypt. The limit is 262144 bytes for AES, and the OAEP limit for RSA.
	Plaintext []byte `json:"plaintext"`
	// Additional is the additional authenticated data for AES-GCM, or the label for OAEP.
	Additional []byte `json:"additional,omitempty"`
	// Hash is the hash function for OAEP. The default is "sha256".
	Hash string `json:"hash,omitempty"`
	// Confirm guards against encrypting with an old version on a node that has missed a rotation. The node first tries,
	// for about a second, to confirm the newest version with a quorum, but encrypts even if that fails. After a
	// confirmation, the response header X-Custodian-State-Age is 0.
	Confirm bool `json:"confirm,omitempty"`
	// Items is a batch in which each input has its own result or error. If it is set, Plaintext and Additional
	// must be empty.
	Items []Item `json:"items,omitempty"`
}

// EncryptResponse contains the ciphertext.
type EncryptResponse struct {
	// Version is the key version that was used. To decrypt faster after a rotation, store it with the ciphertext.
	Version uint32 `json:"version"`
	// Ciphertext consists of a 12-byte nonce, the encrypted data and a 16-byte tag for AES. For RSA, it is as
	// long as the modulus.
	Ciphertext []byte `json:"ciphertext"`
	// Results contains the outcomes of the request's Items.
	Results []Result `json:"results,omitempty"`
}

// DecryptRequest decrypts a ciphertext.
type DecryptRequest struct {
	// Key is NAME@VERSION, or NAME for any enabled version. With the scheme "pkcs1v15", or if the key requires
	// approval, NAME selects only the newest version.
	Key string `json:"key"`
	// Ciphertext is the ciphertext from an encrypt response, of at most 262172 bytes.
	Ciphertext []byte `json:"ciphertext"`
	// Additional must match the additional data of the encrypt request.
	Additional []byte `json:"additional,omitempty"`
	// Scheme is the RSA encryption scheme: "oaep" (the default) or "pkcs1v15".
	Scheme string `json:"scheme,omitempty"`
	// Hash is the hash function for OAEP. The default is "sha256".
	Hash string `json:"hash,omitempty"`
	// Items is a batch in which each input has its own result or error. If it is set, Ciphertext and Additional
	// must be empty.
	Items []Item `json:"items,omitempty"`
}

// DecryptResponse contains the plaintext.
type DecryptResponse struct {
	// Version is the key version that was used. For a batch, it is that of the first item.
	Version   uint32 `json:"version"`
	Plaintext []byte `json:"plaintext"`
	// Results contains the outcomes of the request's Items.
	Results []Result `json:"results,omitempty"`
}

// DeriveRequest computes a shared secret by ECDH key agreement with a peer's public key.
type DeriveRequest struct {
	// Key is NAME or NAME@VERSION of an ECDSA key.
	Key string `json:"key"`
	// Peer is the peer's DER SubjectPublicKeyInfo on the same curve.
	Peer []byte `json:"peer"`
}

// DeriveResponse contains the raw shared secret. Pass it through a key derivation function before use.
type DeriveResponse struct {
	// Version is the key version that was used.
	Version uint32 `json:"version"`
	// Shared is the X coordinate of the shared point, as long as the curve's
	// field.
	Shared []byte `json:"shared"`
}

// MACRequest computes an AES-CMAC or an HMAC.
type MACRequest struct {
	// Key is NAME or NAME@VERSION of an AES key or an HMAC key.
	Key string `json:"key"`
	// Message is the data to authenticate, of at most 262144 bytes.
	Message []byte `json:"message"`
	// Hash is the hash function for an HMAC: "sha256", "sha384" or "sha512". The default is the function whose
	// output is as long as the key.
	Hash string `json:"hash,omitempty"`
	// Items is a batch in which each input has its own result or error. If it is set, Message must be empty.
	Items []Item `json:"items,omitempty"`
}

// MACResponse contains the AES-CMAC or the HMAC.
type MACResponse struct {
	// Version is the key version that was used.
	Version uint32 `json:"version"`
	// MAC is a 16-byte AES-CMAC, or an HMAC that is as long as the output of its hash function.
	MAC []byte `json:"mac"`
	// Results contains the outcomes of the request's Items.
	Results []Result `json:"results,omitempty"`
}

// RandomQuery requests random bytes from the node's device.
type RandomQuery struct {
	// Bytes is the number of bytes to generate, from 1 to 65536.
	Bytes int `query:"bytes"`
}

// RandomResponse contains the random bytes.
type RandomResponse struct {
	Random []byte `json:"random"`
}
