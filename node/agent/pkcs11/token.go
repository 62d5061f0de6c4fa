package pkcs11

import (
	"context"
	"crypto/x509"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// listTTL is how long a list of objects is cached, because programs search many times in a row. A list that was
// requested before a program connected is not served to that program, which must see all keys that existed then.
const listTTL = time.Second

// maxCachedLists limits the number of cached lists. When the cache is full, all entries are evicted.
const maxCachedLists = 1000

// token presents the cluster's keys and certificates as the objects of a PKCS #11 token, which all connected
// programs share. An object's handle never changes.
//
// To serve a search, the token fetches and caches the objects of a selection: either all keys, or those that may
// have a certain ID or label. A small token serves every search from the complete list. That list is slow to fetch
// for a large token (more than smallTokenLimit keys), which uses the narrower selections where it can.
type token struct {
	config Config
	seen   *custodian.NewestVersions // a rotation that the agent has seen makes the cached lists stale

	mu            sync.Mutex
	lists         map[selection]*cachedList
	chains        map[string]storedChain // certificate chains by NAME@VERSION; reset whenever all keys are listed
	large         bool                   // the last attempt to list all keys found more than smallTokenLimit
	invalidatedAt time.Time              // lists that were requested before this time are stale
	handles       map[string]uint64      // by object.identity
	objects       map[uint64]*object     // by handle; entries are never evicted

	fileWarnings    warningSet // certificate files that cannot be read
	versionWarnings warningSet // rotated keys whose new version has no certificate

	dirCertificates []*x509.Certificate // the last result of readCertificateDir; guarded by fileWarnings.mu
}

// listing is an immutable snapshot of the objects of a selection.
type listing struct {
	objects []*object
	chains  map[string]storedChain // certificate chains by NAME@VERSION
}

// cachedList holds the most recent listing of a selection.
type cachedList struct {
	lock chan struct{} // a cancellable mutex for the other fields: receive to lock, send to unlock
	listing
	requestedAt, receivedAt time.Time
	rotations               uint64 // token.seen.Rotations() when the list was requested
}

func newToken(config Config) *token {
	return &token{
		config: config, lists: map[selection]*cachedList{}, chains: map[string]storedChain{},
		handles: map[string]uint64{}, objects: map[uint64]*object{}, seen: config.Custodian.SeenVersions(),
	}
}

// find returns the handles of the objects that match a search. connectedAt is when the program connected.
func (t *token) find(ctx context.Context, wanted template, connectedAt time.Time) ([]uint64, error) {
	list, err := t.listFor(ctx, wanted, connectedAt)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var found []uint64
	for _, o := range list.objects {
		if o.matches(wanted) {
			found = append(found, t.handles[o.identity])
		}
	}
	return found, nil
}

// confirmMissing is called after a search has found nothing, which may be due to a node with stale state. If the
// search names a key by its label, it returns an error unless a quorum confirms that the key is missing or disabled.
func (t *token) confirmMissing(ctx context.Context, wanted template) error {
	label, ok := wanted.value(ckaLabel)
	// The token offers only the keys whose names begin with Prefix, so no other label can name one of its keys.
	hasKeyLabel := ok && strings.HasPrefix(string(label), t.config.Prefix)
	wantsCertificate := objectClass(wanted.numberOr(ckaClass, 0)) == ckoCertificate
	if !hasKeyLabel || wantsCertificate {
		return nil
	}
	list, err := t.listFor(ctx, wanted, time.Time{}) // the zero time accepts the list that the search has cached
	if err != nil {
		return err
	}
	if slices.ContainsFunc(list.objects, func(o *object) bool { return o.matches(template{{ckaLabel, label}}) }) {
		return nil // the key exists, but another attribute did not match
	}
	err = custodian.ConfirmWithQuorum(ctx, t.config.Custodian.Key, string(label))
	return mapClusterError(err, nil /* overrides */)
}

// object returns the object with the given handle, or nil. The object's key may have been deleted since it was
// listed, in which case the cluster refuses operations with it.
func (t *token) object(handle uint64) *object {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.objects[handle]
}

// listReturnValues overrides defaultReturnValues for requests that list objects.
var listReturnValues = map[api.Code]returnValue{
	api.CodeForbidden:       ckrFunctionFailed,
	api.CodeUnauthenticated: ckrFunctionFailed,
}

// invalidateCache marks all cached lists as stale, and returns the time at which it did so.
func (t *token) invalidateCache() time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.invalidatedAt = time.Now()
	return t.invalidatedAt
}

// listUncached returns an up-to-date list of all objects, for a change that must not be based on stale data.
func (t *token) listUncached(ctx context.Context) (listing, error) {
	return t.listFor(ctx, nil /* wanted */, time.Now())
}

// listFor returns the objects that may match a search. It uses a cached list only if that list was requested later
// than freshAfter.
func (t *token) listFor(ctx context.Context, wanted template, freshAfter time.Time) (listing, error) {
	byIDOrLabel, hasIDOrLabel := selectionOf(wanted)
	t.mu.Lock()
	large := t.large
	t.mu.Unlock()
	if !large {
		// Try the complete list. With onlyIfSmall, errLargeToken reports that there are too many keys after all.
		list, err := t.list(ctx, selection{onlyIfSmall: true}, freshAfter)
		if !errors.Is(err, errLargeToken) {
			return list, err
		}
	}

	// The token is large, so avoid the complete list if possible.
	if hasIDOrLabel {
		list, err := t.list(ctx, byIDOrLabel, freshAfter)
		// A node without a quorum returns an error instead of an empty list.
		foundNoKey := len(list.objects) == 0 && (err == nil || errors.Is(err, &api.Error{Code: api.CodeNoQuorum}))
		// A search that specifies no class matches certificates too, so ckoCertificate is the default.
		mayMatchCertificate := objectClass(wanted.numberOr(ckaClass, uint64(ckoCertificate))) == ckoCertificate
		if !foundNoKey || !mayMatchCertificate {
			return list, err
		}
		// A CA's certificate may have that label or ID, and appears only in the complete list.
	}
	return t.list(ctx, selection{}, freshAfter)
}

// list returns the objects of a selection, from the cache if possible, and assigns handles to new objects.
// Concurrent callers with the same selection wait for each other, so that they can share one response.
func (t *token) list(ctx context.Context, sel selection, freshAfter time.Time) (listing, error) {
	entry := t.cacheEntry(sel)
	select {
	case <-entry.lock:
		defer func() { entry.lock <- struct{}{} }()
	case <-ctx.Done():
		return listing{}, ctx.Err()
	}
	t.mu.Lock()
	fresh := time.Since(entry.receivedAt) < listTTL &&
		entry.requestedAt.After(t.invalidatedAt) && entry.requestedAt.After(freshAfter)
	t.mu.Unlock()
	rotations := t.seen.Rotations()
	if fresh && entry.rotations == rotations {
		return entry.listing, nil
	}

	requestedAt := time.Now()
	list, err := t.fetch(ctx, sel)
	if err != nil {
		return listing{}, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range list.objects {
		t.registerLocked(o)
	}
	if sel.selectsAllKeys() { // any cached chain that is not in the list is obsolete
		clear(t.chains)
	}
	maps.Copy(t.chains, list.chains)
	entry.listing, entry.requestedAt, entry.receivedAt = list, requestedAt, time.Now()
	entry.rotations = rotations
	return list, nil
}

// cacheEntry returns the cache entry for sel, creating it if necessary.
func (t *token) cacheEntry(sel selection) *cachedList {
	t.mu.Lock()
	defer t.mu.Unlock()
	entry := t.lists[sel]
	if entry == nil {
		if len(t.lists) >= maxCachedLists {
			clear(t.lists)
		}
		entry = &cachedList{lock: make(chan struct{}, 1)}
		entry.lock <- struct{}{}
		t.lists[sel] = entry
	}
	return entry
}

// fetch retrieves the keys and certificates of a selection, and converts them to objects.
func (t *token) fetch(ctx context.Context, sel selection) (listing, error) {
	list := listing{chains: map[string]storedChain{}}
	keys, err := t.fetchSelectedKeys(ctx, sel)
	if errors.Is(err, errLargeToken) {
		return listing{}, err
	}
	if err != nil {
		return listing{}, mapClusterError(err, listReturnValues)
	}
	for _, key := range keys {
		if objects := keyObjects(key); len(objects) > 0 {
			list.objects = append(list.objects, objects...)
			if err := t.fetchChains(ctx, key, list.chains); err != nil {
				return listing{}, mapClusterError(err, listReturnValues)
			}
		}
	}
	certificates, err := t.fetchCertificates(ctx, list.objects, list.chains, sel.selectsAllKeys())
	if err != nil {
		return listing{}, mapClusterError(err, listReturnValues)
	}
	list.objects = append(list.objects, certificates...)
	return list, nil
}

// registerLocked stores o and returns its handle, allocating one if o's identity is new. The caller must hold t.mu.
func (t *token) registerLocked(o *object) uint64 {
	handle, ok := t.handles[o.identity]
	if !ok {
		handle = uint64(len(t.handles) + 1) // 0 is CK_INVALID_HANDLE
		t.handles[o.identity] = handle
	}
	t.objects[handle] = o
	return handle
}

// registerKey registers the objects of a key that has just been created or changed, and invalidates the cached
// lists. It returns the handles of the last public and the last private key among them, or 0 if there is none.
func (t *token) registerKey(key api.Key) (public, private uint64) {
	objects := keyObjects(key)
	t.invalidateCache()
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range objects {
		handle := t.registerLocked(o)
		switch o.class() {
		case ckoPublicKey:
			public = handle
		case ckoPrivateKey:
			private = handle
		}
	}
	return public, private
}
