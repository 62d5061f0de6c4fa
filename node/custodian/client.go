package custodian

import (
	"context"
	"crypto"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// maxHandles is the number of key handles that a remote custodian caches. When the cache is full, it is cleared.
const maxHandles = 10_000

// remote is a [Custodian] that forwards calls to the cluster.
//
// A node that has lost contact with the quorum still responds, but from state that may be stale. The Custodian
// interface has no result for this. A caller that needs to know passes a context from [WithStaleTracking], in which
// Key and Encrypt set a flag.
type remote struct {
	client func() *client.Client // returns the client for the next request
	seen   NewestVersions

	commandVersion atomic.Pointer[cachedCommandVersion] // nil until the cluster has been queried

	// handles caches one handle for each key version. The client combines concurrent signatures into one request only
	// if they use the same handle.
	handles map[handleID]*client.Key
	mu      sync.Mutex // guards handles
}

// handleID identifies a cached handle. It includes the client, because a handle sends its requests through that client.
type handleID struct {
	client *client.Client
	ref    string // NAME@VERSION
}

// FromClient returns a custodian that sends its requests through c, and so has the permissions of c. The caller remains
// responsible for closing c.
func FromClient(c *client.Client) Custodian {
	return FromClientFunc(func() *client.Client { return c })
}

// FromClientFunc is like [FromClient], but calls current to get the client for each request. A program can thus replace
// its client while it serves requests, for example after the cluster was restored. current must be safe for concurrent
// use.
func FromClientFunc(current func() *client.Client) Custodian {
	return &remote{client: current, handles: map[handleID]*client.Key{}}
}

// Keys implements [Custodian]. It also applies the filter that the caller stored in ctx with [WithNarrowing], if any.
func (r *remote) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	filter := NarrowingOf(ctx)
	query := api.KeyListQuery{Prefix: prefix, Label: filter.Label, After: filter.After, Limit: api.MaxPage}
	if filter.Limit > 0 {
		query.Limit = min(filter.Limit, api.MaxPage) // later pages are fetched only if the caller continues iterating
	}
	return func(yield func(api.Key, error) bool) {
		for key, err := range r.client().Keys(ctx, query) {
			r.seen.Record(key.Name, key.Newest)
			if !yield(key, err) {
				return
			}
		}
	}
}

func (r *remote) SeenVersions() *NewestVersions { return &r.seen }

func (r *remote) Key(ctx context.Context, name string) (api.Key, error) {
	var key api.Key
	response, err := r.client().Do(ctx, api.KeyShow, api.KeyQuery{Key: name}, &key)
	if err != nil {
		return key, err
	}
	r.seen.Record(key.Name, key.Newest)
	if isPossiblyStale(response) {
		markStale(ctx)
		// If the requested version appears to be disabled, it may have been enabled since. Return a retryable error.
		return key, checkStaleVersion(key, name)
	}
	return key, nil
}

// isPossiblyStale reports whether a node responded from state that no quorum has confirmed. StateAge is the time since
// the node's last contact with a quorum, or -1 if it has had none.
func isPossiblyStale(response client.Answer) bool { return response.StateAge != 0 }

// Encrypt implements [Custodian]. Under [WithStaleTracking], the node first tries to confirm the key's newest version
// with a quorum, and ctx is marked as stale if it could not.
func (r *remote) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	var result api.EncryptResponse
	request := api.EncryptRequest{Key: key, Plaintext: plaintext, Additional: additional, Confirm: isStaleTracked(ctx)}
	response, err := r.client().Do(ctx, api.KeyEncrypt, request, &result)
	if isPossiblyStale(response) {
		markStale(ctx)
	}
	return result, err
}

func (r *remote) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return r.client().Decrypt(ctx, key, ciphertext, additional)
}

func (r *remote) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return r.client().Derive(ctx, key, peer)
}

func (r *remote) Random(ctx context.Context, n int) ([]byte, error) { return r.client().Random(ctx, n) }

func (r *remote) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return r.client().CreateKey(ctx, spec)
}

func (r *remote) RotateKey(ctx context.Context, name string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyRotate, api.KeyRequest{Key: name})
}

// handle returns the handle of a key version, bound to ctx. Handles are cached because a version's public key never
// changes. A ref without a version is looked up every time, since the key may have been rotated.
func (r *remote) handle(ctx context.Context, ref string) (*client.Key, error) {
	c := r.client()
	r.mu.Lock()
	cached := r.handles[handleID{c, ref}]
	r.mu.Unlock()
	if cached != nil {
		return cached.WithContext(ctx), nil
	}
	found, err := c.Key(ctx, ref)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	id := handleID{c, Ref(found.Name(), uint32(found.Version()))}
	if cached = r.handles[id]; cached != nil {
		// Prefer the handle that another call has cached, so that their signatures can be batched.
		return cached.WithContext(ctx), nil
	}
	if len(r.handles) >= maxHandles {
		clear(r.handles)
	}
	r.handles[id] = found
	return found.WithContext(ctx), nil
}

func (r *remote) Sign(ctx context.Context, ref string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	key, err := r.handle(ctx, ref)
	if err != nil {
		return nil, err
	}
	return key.Sign(nil, digest, options)
}

func (r *remote) DecryptRSA(
	ctx context.Context, ref string, ciphertext []byte, options crypto.DecrypterOpts,
) ([]byte, error) {
	key, err := r.handle(ctx, ref)
	if err != nil {
		return nil, err
	}
	decrypter, err := key.Decrypter()
	if err != nil {
		return nil, err
	}
	return decrypter.Decrypt(nil, ciphertext, options)
}

func (r *remote) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return r.client().HMAC(ctx, key, hash, message)
}

func (r *remote) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return r.client().Certificate(ctx, key)
}

func (r *remote) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return r.client().SetCertificate(ctx, key, chain)
}

func (r *remote) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	seconds := int64(every / time.Second)
	if seconds == 0 && every != 0 {
		// Truncated to 0, a fraction of a second would cancel the schedule. Send a value that the cluster rejects
		// instead: 1 for a positive fraction, which is too short, and a negative number for a negative one.
		seconds = min(1, int64(every))
	}
	return r.updateKey(ctx, api.KeySchedule, api.KeyScheduleRequest{Key: name, RotateEverySeconds: seconds})
}

func (r *remote) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDisableMarked, api.KeyMarkRequest{Key: key, Mark: mark})
}

func (r *remote) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyEnableMarked, api.KeyMarkRequest{Key: key, Mark: mark})
}

func (r *remote) EnableKey(ctx context.Context, key string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyEnable, api.KeyRequest{Key: key})
}

func (r *remote) DisableKey(ctx context.Context, key string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDisable, api.KeyRequest{Key: key})
}

func (r *remote) DeleteKey(ctx context.Context, name string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: name})
}

func (r *remote) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyLabels, api.KeyLabelsRequest{Key: name, Labels: labels})
}

// updateKey sends a request that modifies a key, and returns the updated key.
func (r *remote) updateKey(ctx context.Context, route string, request any) (api.Key, error) {
	var key api.Key
	_, err := r.client().Do(ctx, route, request, &key)
	r.seen.Record(key.Name, key.Newest)
	return key, err
}
