// Package custodian gives the handlers of other programs' protocols access to a cluster's keys. Package transit serves
// Vault's Transit API, and the packages below node/agent serve PKCS #11, ssh-agent, Kubernetes KMS and age.
// Its API may change in any release.
//
// Start with [Custodian], the interface through which those handlers use keys. [FromClient] creates one from a client
// of the cluster.
//
// The cluster does not authenticate the individual programs: any program that can use a served protocol
// acts with the custodian's permissions. Restrict access to the user that runs the server, or to a
// specific group.
package custodian

import (
	"context"
	"crypto"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
)

// Custodian provides access to the keys of a cluster that one caller may see and use. A key is specified as NAME for
// its newest version, or as NAME@VERSION. If the cluster refuses a call, the error is an *[api.Error].
// Implementations must be safe for concurrent use.
type Custodian interface {
	// Keys yields the keys whose names begin with prefix, sorted by name. See also [Narrowing].
	Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error]
	// Key returns a key's metadata. If name is NAME@VERSION, that version must exist. If the version appears not to be
	// enabled, but no quorum confirms this, the error has the code [api.CodeNoQuorum].
	Key(ctx context.Context, name string) (api.Key, error)
	// CreateKey generates a new key.
	CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error)
	// RotateKey generates a new version of a key.
	RotateKey(ctx context.Context, name string) (api.Key, error)
	// ScheduleRotation makes the cluster rotate a key whenever its newest version reaches the given age. A duration of
	// 0 cancels the schedule.
	ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error)

	// EnableKey enables the version NAME@VERSION, or all versions of NAME.
	EnableKey(ctx context.Context, key string) (api.Key, error)
	// DisableKey disables the version NAME@VERSION, or all versions of NAME.
	DisableKey(ctx context.Context, key string) (api.Key, error)
	// DisableMarked is like DisableKey, but tags the versions that were enabled with mark, a string of 1 to 64 bytes.
	// A version loses its mark when it is enabled, deleted or disabled in another way, and in a restore or a recovery.
	DisableMarked(ctx context.Context, key, mark string) (api.Key, error)
	// EnableMarked is like EnableKey, but enables only the versions tagged with mark. It succeeds if there are none.
	EnableMarked(ctx context.Context, key, mark string) (api.Key, error)
	// DeleteKey deletes NAME or NAME@VERSION. The key or version becomes unusable immediately, and is destroyed after
	// the waiting period in the cluster's policy.
	DeleteKey(ctx context.Context, name string) (api.Key, error)
	// LabelKey replaces all labels of a key.
	LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error)

	// Certificate returns the DER-encoded chain of NAME or NAME@VERSION, starting with the key's own certificate.
	Certificate(ctx context.Context, key string) ([][]byte, error)
	// SetCertificate replaces a key's chain, or removes it if chain is empty.
	SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error)

	// Sign signs a digest as [crypto.Signer] does. For Ed25519 and ML-DSA, digest is the message itself. For RSA-PSS,
	// the salt is as long as the hash.
	Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error)
	// DecryptRSA decrypts as [crypto.Decrypter] does.
	DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error)
	// Encrypt encrypts with AES-GCM, or with RSA-OAEP and SHA-256, depending on the key's type. The response includes
	// the key version that was used.
	Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error)
	// Decrypt reverses Encrypt. key must specify the version that Encrypt used, as NAME@VERSION.
	Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error)
	// Derive performs an ECDH key agreement and returns the raw X coordinate. peer is the other party's public key, as
	// a DER-encoded SubjectPublicKeyInfo.
	Derive(ctx context.Context, key string, peer []byte) ([]byte, error)
	// Random returns n bytes from a device's random number generator.
	Random(ctx context.Context, n int) ([]byte, error)
	// HMAC returns the HMAC of message. hash must be SHA-256, SHA-384 or SHA-512.
	HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error)
	// UseBatch sends the items in one request, and returns the key version used and the results in order. If there
	// are fewer results than items, the remaining items were not attempted. If there are no results and err is nil,
	// the caller must send the items individually.
	UseBatch(ctx context.Context, op batch.Operation, items []api.Item) (uint32, []api.Result, error)

	// SeenVersions returns the newest key versions that have appeared in the custodian's responses.
	SeenVersions() *NewestVersions
	// HasCommandVersion reports whether the cluster is at the given command version or a later one. For a short time
	// after an upgrade, it may still report false. Until then, the cluster may have nodes and agents of the previous
	// release, and a handler must not produce anything that they cannot read.
	HasCommandVersion(ctx context.Context, version uint64) (bool, error)
}

// IsKeyName reports whether name is a valid key name. Unlike [IsLowerCaseKeyName], it allows capital letters after the
// first character.
func IsKeyName(name string) bool {
	lower := strings.ToLower(name) // shorter than name if a non-ASCII letter, such as the Kelvin sign, maps to a-z
	return IsLowerCaseKeyName(lower) && len(lower) == len(name) && lower[0] == name[0]
}

// IsLowerCaseKeyName reports whether name is a valid key name in lower case. Such a name has 1 to 128 characters from
// a-z, 0-9 and "._/-", and starts with a letter or a digit. It cannot contain @, which separates a name from a version.
//
// Clusters also accept upper-case letters. IsLowerCaseKeyName rejects them, so that key names which were derived with
// its help do not change.
func IsLowerCaseKeyName(name string) bool {
	for i, c := range name {
		isAlphanumeric := ('a' <= c && c <= 'z') || ('0' <= c && c <= '9')
		isAllowedPunctuation := i > 0 && strings.ContainsRune("._/-", c)
		if !isAlphanumeric && !isAllowedPunctuation {
			return false
		}
	}
	return name != "" && len(name) <= 128
}

// Ref returns the reference to a version of a key: NAME@VERSION.
func Ref(name string, version uint32) string {
	return name + "@" + strconv.FormatUint(uint64(version), 10)
}

// ParseRef splits NAME@VERSION into its parts. For NAME alone it returns version 0, which means the newest.
func ParseRef(ref string) (name string, version uint32, err error) {
	name, number, found := strings.Cut(ref, "@")
	if !found {
		return name, 0, nil
	}
	n, err := strconv.ParseUint(number, 10, 32)
	if err != nil || n == 0 || strconv.FormatUint(n, 10) != number { // the last test rejects leading zeros
		return "", 0, fmt.Errorf("agent: invalid key reference %.140q: must be NAME or NAME@VERSION", ref)
	}
	return name, uint32(n), nil
}

// Version returns the version of key with the given number, or the newest if number is 0. The boolean reports whether
// that version exists and is enabled.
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
