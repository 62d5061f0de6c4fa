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

	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// listTTL is how long a program gets the same list of keys, because programs search many
// times in a row. A program always sees the keys that existed when it connected.
const listTTL = time.Second

// maxCachedLists is how many lists a token keeps. When it is reached, all are forgotten.
const maxCachedLists = 1000

// token has the keys and certificates that all applications see. Their handles never change.
type token struct {
	config Config

	mu        sync.Mutex
	lists     map[selection]*cachedList
	chains    map[string]storedChain // by NAME@VERSION: of the last whole list, and of the lists since
	large     bool                   // it had more than smallTokenLimit when it was last listed
	changedAt time.Time              // when an application changed something
	handles   map[string]uint64      // by identity
	objects   map[uint64]*object

	fileWarnings    warningSet // about files of certificates
	versionWarnings warningSet // about versions without one

	lastRead []*x509.Certificate // from the folder; unreadable's lock guards it
}

// listing is what a token has at one time. It does not change.
type listing struct {
	objects []*object
	chains  map[string]storedChain // by NAME@VERSION
}

// cachedList is the last list of a selection.
type cachedList struct {
	lock chan struct{} // holds one value while no caller lists; who has taken it may use the rest
	listing
	requestedAt, receivedAt time.Time
}

func newToken(config Config) *token {
	return &token{
		config: config, lists: map[selection]*cachedList{}, chains: map[string]storedChain{}, handles: map[string]uint64{}, objects: map[uint64]*object{},
	}
}

// find returns the handles of the objects that match a search. connected is when the program
// connected.
func (t *token) find(ctx context.Context, wanted template, connected time.Time) ([]uint64, error) {
	list, err := t.listFor(ctx, wanted, connected)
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

// confirmMissing returns an error if a search that found nothing names a key by its label, and no
// majority confirms that the key is missing or disabled.
func (t *token) confirmMissing(ctx context.Context, wanted template) error {
	label, ok := wanted.value(ckaLabel)
	if !ok || !strings.HasPrefix(string(label), t.config.Prefix) || objectClass(wanted.numberOr(ckaClass, 0)) == ckoCertificate {
		return nil
	}
	list, err := t.listFor(ctx, wanted, time.Time{}) // which the search has just used
	if err != nil {
		return err
	}
	if slices.ContainsFunc(list.objects, func(o *object) bool { return o.matches(template{{ckaLabel, label}}) }) {
		return nil // it differs in another attribute
	}
	return mapClusterError(unusable.ConfirmWithQuorum(ctx, t.config.Custodian.Key, string(label)), nil)
}

// object returns the object with this handle. If its key was deleted meanwhile, the cluster
// refuses to use it.
func (t *token) object(handle uint64) *object {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.objects[handle]
}

var listReturnValues = map[api.Code]returnValue{api.CodeForbidden: ckrFunctionFailed, api.CodeUnauthenticated: ckrFunctionFailed}

// invalidateCache makes the next search ask the cluster. It returns the present time.
func (t *token) invalidateCache() time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.changedAt = time.Now()
	return t.changedAt
}

// listUncached returns all objects for a change, which must not rest on what was there a moment ago.
func (t *token) listUncached(ctx context.Context) (listing, error) {
	return t.listFor(ctx, nil, time.Now())
}

// listFor returns the objects that may match a search. Those of a large token are listed whole only if the search
// names no key by its label or ID.
func (t *token) listFor(ctx context.Context, wanted template, connected time.Time) (listing, error) {
	narrow, hasIDOrLabel := selectionOf(wanted)
	t.mu.Lock()
	large := t.large
	t.mu.Unlock()
	if !large {
		if list, err := t.list(ctx, selection{onlyIfSmall: true}, connected); !errors.Is(err, errLargeToken) {
			return list, err
		}
	}
	if hasIDOrLabel {
		list, err := t.list(ctx, narrow, connected)
		noKey := len(list.objects) == 0 && (err == nil || errors.Is(err, &api.Error{Code: api.CodeNoQuorum}))
		if !noKey || objectClass(wanted.numberOr(ckaClass, uint64(ckoCertificate))) != ckoCertificate {
			return list, err
		} // an authority's certificate may have that label or ID
	}
	return t.list(ctx, selection{}, connected)
}

// list returns the objects of a selection. Only one caller at a time asks the cluster for them, and the others use
// its answer.
func (t *token) list(ctx context.Context, sel selection, connected time.Time) (listing, error) {
	entry := t.cacheEntry(sel)
	select {
	case <-entry.lock:
		defer func() { entry.lock <- struct{}{} }()
	case <-ctx.Done():
		return listing{}, ctx.Err()
	}
	t.mu.Lock()
	fresh := time.Since(entry.receivedAt) < listTTL && entry.requestedAt.After(t.changedAt) && entry.requestedAt.After(connected)
	t.mu.Unlock()
	if fresh {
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
	if sel.kind == 0 {
		clear(t.chains)
	}
	maps.Copy(t.chains, list.chains)
	entry.listing, entry.requestedAt, entry.receivedAt = list, requestedAt, time.Now()
	return list, nil
}

// cacheEntry returns the place of a selection's list.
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

// fetch asks the cluster for the objects of a selection.
func (t *token) fetch(ctx context.Context, sel selection) (listing, error) {
	list := listing{chains: map[string]storedChain{}}
	keys, err := t.fetchSelectedKeys(ctx, sel)
	if errors.Is(err, errLargeToken) {
		return listing{}, err
	}
	for i := 0; err == nil && i < len(keys); i++ {
		if objects := keyObjects(keys[i]); len(objects) > 0 {
			list.objects, err = append(list.objects, objects...), t.fetchChains(ctx, keys[i], list.chains)
		}
	}
	var certificates []*object
	if err == nil {
		certificates, err = t.fetchCertificates(ctx, list.objects, list.chains, sel.kind == 0)
	}
	if err != nil {
		return listing{}, mapClusterError(err, listReturnValues)
	}
	list.objects = append(list.objects, certificates...)
	return list, nil
}

// registerLocked gives an object its handle, with t.mu held.
func (t *token) registerLocked(o *object) uint64 {
	handle, ok := t.handles[o.identity]
	if !ok {
		handle = uint64(len(t.handles) + 1)
		t.handles[o.identity] = handle
	}
	t.objects[handle] = o
	return handle
}

// registerKey gives the objects of a key that has just been made or changed their handles, and returns those of its halves.
func (t *token) registerKey(key api.Key) (public, private uint64) {
	objects := keyObjects(key)
	t.invalidateCache()
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range objects {
		switch handle := t.registerLocked(o); o.class() {
		case ckoPublicKey:
			public = handle
		case ckoPrivateKey:
			private = handle
		}
	}
	return public, private
}
