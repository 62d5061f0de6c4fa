package client

import (
	"context"
	"crypto"
	"iter"

	"github.com/keycustodian/keycustodian/node/api"
)

// CreateKey generates a key. It returns once the key is committed and proven, that is, shown to work in a device.
func (c *Client) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return c.KeyCreate(ctx, spec)
}

// ImportKey imports a key that was wrapped elsewhere under the cluster's DKEK (device key encryption key). It
// returns once the key is committed and proven. The caller must be an operator, or embed the node.
func (c *Client) ImportKey(ctx context.Context, spec api.KeyImportRequest) (api.Key, error) {
	return c.KeyImport(ctx, spec)
}

// ExportKey returns the file of an approved export: a wrapped key, which sc-hsm-tool
// --unwrap-key reads. ceremony is the export's ID. The caller must be the one who opened
// the export. Each call is recorded.
func (c *Client) ExportKey(ctx context.Context, ceremony string) ([]byte, error) {
	file, err := c.KeyFetch(ctx, api.KeyFileRequest{Ceremony: ceremony})
	return file.File, err
}

// Keys iterates over the keys that the caller may see, in order of name, and fetches pages as needed. The
// iteration stops after an error.
func (c *Client) Keys(ctx context.Context, query api.KeyListQuery) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		for {
			var page api.Keys
			if _, err := c.Do(ctx, api.KeyList, query, &page); err != nil {
				yield(api.Key{}, err)
				return
			}
			for _, key := range page.Keys {
				if !yield(key, nil) {
					return
				}
			}
			if page.Next == "" || page.Next <= query.After { // a server cannot make the client read a page twice
				return
			}
			query.After = page.Next
		}
	}
}

// Encrypt encrypts up to api.MaxMessage bytes with AES-GCM or, for an RSA key, uses OAEP with SHA-256.
func (c *Client) Encrypt(ctx context.Context, name string, plaintext, additional []byte) (api.EncryptResponse, error) {
	return c.KeyEncrypt(ctx, api.EncryptRequest{Key: name, Plaintext: plaintext, Additional: additional})
}

// Decrypt decrypts a ciphertext from [Client.Encrypt]. additional must be the data that was passed to Encrypt.
// Unless name specifies a version, as in NAME@2, the node tries the enabled versions: see [api.DecryptRequest].
func (c *Client) Decrypt(ctx context.Context, name string, ciphertext, additional []byte) ([]byte, error) {
	response, err := c.KeyDecrypt(ctx, api.DecryptRequest{Key: name, Ciphertext: ciphertext, Additional: additional})
	return response.Plaintext, err
}

// MAC computes the 16-byte AES-CMAC of a message. For an HMAC key, it computes the HMAC with the hash function
// whose output is as long as the key.
func (c *Client) MAC(ctx context.Context, name string, message []byte) ([]byte, error) {
	response, err := c.KeyMAC(ctx, api.MACRequest{Key: name, Message: message})
	return response.MAC, err
}

// HMAC computes the HMAC of a message with SHA-256, SHA-384 or SHA-512. Compare it with hmac.Equal.
func (c *Client) HMAC(ctx context.Context, name string, hash crypto.Hash, message []byte) (mac []byte, err error) {
	request := api.MACRequest{Key: name, Message: message}
	if request.Hash, err = hashName(hash); err != nil {
		return nil, err
	}
	response, err := c.KeyMAC(ctx, request)
	return response.MAC, err
}

// Derive performs an ECDH key agreement with a peer's public key, given as DER SubjectPublicKeyInfo. It returns
// the raw X coordinate, which the caller should pass through a key derivation function.
func (c *Client) Derive(ctx context.Context, name string, peer []byte) ([]byte, error) {
	response, err := c.KeyDerive(ctx, api.DeriveRequest{Key: name, Peer: peer})
	return response.Shared, err
}

// Random returns n bytes from a device's random number generator. n must not exceed api.MaxRandom.
func (c *Client) Random(ctx context.Context, n int) ([]byte, error) {
	var response api.RandomResponse
	_, err := c.Do(ctx, api.Random, api.RandomQuery{Bytes: n}, &response)
	return response.Random, err
}

// Status returns the responding node's view of the cluster and of itself.
func (c *Client) Status(ctx context.Context) (api.Status, Answer, error) {
	var status api.Status
	answer, err := c.Do(ctx, api.ClusterStatus, nil, &status)
	return status, answer, err
}
