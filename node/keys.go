package node

import (
	"cmp"
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// Key is a handle to one version of a key. It implements crypto.Signer, and signs through [Node.Client]. Unless
// WithContext sets a context, only [Node.Close] interrupts it.
//
// An operation fails if the local state is older than the policy allows ([ErrStale]), if the operation is not
// permitted, or if neither this node's device nor that of another node can perform it ([ErrNotHere]).
type Key = client.Key

// KeySpec describes a key to create. It is a typed form of [api.KeyCreateRequest], which documents the fields.
type KeySpec struct {
	Name    string
	Type    hsm.KeyType
	Usage   Verbs
	Labels  map[string]string
	Clients []dkek.Fingerprint
	Legacy  bool
	api.KeyOptions
	RotateEvery time.Duration
	// RequestID makes the request idempotent, like [client.WithRequestID]. If it is zero, a new ID is generated.
	RequestID RequestID
}

// CreateKey generates a key in this node's device. When it succeeds, the wrapped key is committed by a majority,
// and has been proven by unwrapping it again. The key is stored durably in this device and in as many devices
// as its policy requires.
//
// After an [ErrOutcomeUnknown], retry with the request ID from the [OutcomeUnknownError]. After any other error,
// no key has been created. If the name is already in use, the error is an [ErrExists].
func (n *Node) CreateKey(ctx context.Context, spec KeySpec) (*Key, error) {
	request := api.KeyCreateRequest{Name: spec.Name, Type: string(spec.Type), Labels: spec.Labels,
		Legacy: spec.Legacy, KeyOptions: spec.KeyOptions}
	// A fraction of a second becomes a value that is rejected, because zero would mean that there is no schedule.
	request.RotateEverySeconds = cmp.Or(int64(spec.RotateEvery/time.Second), min(1, int64(spec.RotateEvery)))
	for _, name := range spec.Usage.Names() {
		request.Usage = append(request.Usage, api.Verb(name))
	}
	for _, fingerprint := range spec.Clients {
		request.Clients = append(request.Clients, fingerprint.String())
	}
	if spec.RequestID != (RequestID{}) {
		ctx = client.WithRequestID(ctx, spec.RequestID)
	}
	if _, err := n.client.CreateKey(ctx, request); err != nil {
		return nil, err
	}

	// Node.Key would fail if the node has since been closed or removed, which would imply that no key was created.
	key, version, err := keys.FindVersion(n.local.View(), keys.FormatVersionRef(spec.Name, 1))
	if err != nil {
		return nil, operr.Wrap(err, "key")
	}
	return n.newKeyHandle(key, version)
}

// Key returns a handle to a key version. ref is NAME@VERSION, or NAME for the newest version. If the key or version
// does not exist, the error matches [ErrNotFound].
//
// Unlike [client.Client.Key], it contacts no other node if this one knows the key, and it accepts a symmetric key,
// whose handle has only a name, a version and a type. Use such a key with [Node.Encrypt] or [Node.Client].
func (n *Node) Key(ctx context.Context, ref string) (*Key, error) {
	key, version, err := n.keys.Load().Find(ctx, ref) // the nil pointer of a sealed node reports ErrSealed
	if err != nil {
		return nil, err
	}
	return n.newKeyHandle(key, version)
}

func (n *Node) newKeyHandle(key *fsm.Key, version *fsm.Version) (*Key, error) {
	return n.client.NewKey(n.local.Context(), api.PublicKey{
		Key: key.Name, Version: uint32(version.N), Type: string(key.Type), Public: version.Material.Public,
	})
}

// Certificate returns the DER-encoded chain of NAME or NAME@VERSION, starting with the key's own certificate. If there
// is no chain, the error matches [ErrNotFound].
func (n *Node) Certificate(ctx context.Context, ref string) ([][]byte, error) {
	return n.client.Certificate(ctx, ref)
}

// Encrypt encrypts plaintext with NAME@VERSION, or with the newest version of NAME. An AES key uses GCM, and an RSA key
// uses OAEP with SHA-256. The response includes the version that was used, which saves Decrypt a search after a
// rotation. Like Decrypt, it needs no quorum, and works with [Config].LogKeys before the host's log opens.
func (n *Node) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	return n.client.Encrypt(ctx, key, plaintext, additional)
}

// Decrypt decrypts a ciphertext from [Node.Encrypt]. Unless key is NAME@VERSION, it tries the enabled versions: see
// [api.DecryptRequest].
func (n *Node) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return n.client.Decrypt(ctx, key, ciphertext, additional)
}

// IsVersionDestroyed reports whether this node's copy of the state shows the given version of a key as destroyed.
// It contacts no other node and returns immediately. Package envelope calls it before it encrypts a value.
func (n *Node) IsVersionDestroyed(name string, number uint32) bool {
	view := n.local.View()
	key, ok := view.Key(name)
	if !ok {
		return false
	}
	version, ok := view.Version(key.ID, uint64(number))
	return ok && !version.State.Live()
}
