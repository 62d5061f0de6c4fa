// Package agent makes a cluster's keys available through protocols that existing programs already speak,
// such as PKCS #11, ssh-agent and Vault's Transit API. Each protocol has a package below this one. This
// package is for programs that serve these protocols themselves, instead of running nodectl agent. Its API
// is stable.
//
// [Custodian] is all that these packages need. [FromClient] makes one from a client of the
// cluster, package embedded one from a node in the same process.
//
// There is no other login: any program that can connect to what these packages serve has the
// rights of the custodian's caller. Serve them only to their own user, or to a group that you
// name.
package agent

import (
	"context"
	"crypto"
	"fmt"
	"iter"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// Custodian is the keys of a cluster that one caller may see and use. NAME stands for the
// newest version of a key, NAME@VERSION for one version. If the cluster refuses a call, the
// error is an *[api.Error]. The methods are called concurrently.
type Custodian interface {
	// Keys yields the keys whose names begin with a prefix, in the order of their names. See [Narrowing].
	Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error]
	// Key returns the key called NAME. With NAME@VERSION that version must exist. If it is not
	// enabled and no majority confirms that, the error has the code api.CodeNoQuorum.
	Key(ctx context.Context, name string) (api.Key, error)
	// CreateKey makes a key, and RotateKey makes a new version of a key.
	CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error)
	RotateKey(ctx context.Context, name string) (api.Key, error)

	// Sign signs a digest, or with Ed25519 and ML-DSA a message, as [crypto.Signer] does. The salt of
	// PSS is as long as the hash.
	Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error)
	// DecryptRSA decrypts as [crypto.Decrypter] does.
	DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error)
	// Encrypt encrypts with AES-GCM, or with RSA-OAEP and SHA-256, and returns the version of
	// the key. Decrypt needs that version, as NAME@VERSION.
	Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error)
	Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error)
	// Derive agrees on a secret by ECDH with a peer's key, given as DER SubjectPublicKeyInfo,
	// and returns the raw X coordinate.
	Derive(ctx context.Context, key string, peer []byte) ([]byte, error)
	// Random returns n bytes from a device's own generator.
	Random(ctx context.Context, n int) ([]byte, error)
}

// IsKeyName reports whether a key of any cluster may have this name. It allows no @, because that separates a name from
// a version. It allows no capitals, which command version 12 does, so names that were derived with it stay the same.
func IsKeyName(name string) bool {
	for i, c := range name {
		if (c < 'a' || c > 'z') && (c < '0' || c > '9') && (i == 0 || !strings.ContainsRune("._/-", c)) {
			return false
		}
	}
	return name != "" && len(name) <= 128
}

// Ref returns the reference to a version of a key: NAME@VERSION.
func Ref(name string, version uint32) string {
	return name + "@" + strconv.FormatUint(uint64(version), 10)
}

// ParseRef splits NAME@VERSION. For NAME alone the version is 0, which stands for the newest.
func ParseRef(ref string) (name string, version uint32, err error) {
	name, number, found := strings.Cut(ref, "@")
	if !found {
		return name, 0, nil
	}
	n, err := strconv.ParseUint(number, 10, 32)
	if err != nil || n == 0 || strconv.FormatUint(n, 10) != number {
		return "", 0, fmt.Errorf("agent: %.140q: want NAME or NAME@VERSION", ref)
	}
	return name, uint32(n), nil
}

// Version returns a version of a key by its number, 0 for the newest, and whether it can be
// used.
func Version(key api.Key, number uint32) (api.KeyVersion, bool) {
	if number == 0 {
		number = key.Newest
	}
	for _, v := range key.Versions {
		if v.Number == number {
			return v, v.State == "enabled"
		}
	}
	return api.KeyVersion{}, false
}
