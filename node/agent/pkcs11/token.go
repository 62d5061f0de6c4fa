package pkcs11

import (
	"context"
	"crypto/x509"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// freshFor is how long a program gets the same list of keys, because programs search many
// times in a row. A program always sees the keys that existed when it connected.
const freshFor = time.Second

// token has the keys and certificates that all applications see. Their handles never change.
type token struct {
	config Config

	listing chan struct{} // holds one value while no caller lists the keys

	mu        sync.Mutex
	listed    // the last list; the caller that lists may read it without mu
	listedAt  time.Time
	changedAt time.Time         // when an application changed something
	handles   map[string]uint64 // by identity
	known     map[uint64]*object

	unreadable  warnings // about files of certificates
	uncertified warnings // about versions without one

	lastRead []*x509.Certificate // from the folder; unreadable's lock guards it
}

// listed is what a token has at one time. It does not change.
type listed struct {
	objects []*object
	chains  map[string]storedChain // by NAME@VERSION
}

func newToken(config Config) *token {
	t := &token{config: config, listing: make(chan struct{}, 1), handles: map[string]uint64{}, known: map[uint64]*object{}}
	t.listing <- struct{}{}
	return t
}

// find returns the handles of the objects that match a search. connected is when the program
// connected.
func (t *token) find(ctx context.Context, wanted template, connected time.Time) ([]uint64, error) {
	list, err := t.list(ctx, connected)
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
	if !ok || !strings.HasPrefix(string(label), t.config.Prefix) || objectClass(wanted.number(ckaClass, 0)) == ckoCertificate {
		return nil
	}
	t.mu.Lock()
	there := slices.ContainsFunc(t.objects, func(o *object) bool { return o.matches(template{{ckaLabel, label}}) })
	t.mu.Unlock()
	if there { // it differs in another attribute
		return nil
	}
	return fromCluster(unusable.Confirm(ctx, t.config.Custodian.Key, string(label)), nil)
}

// object returns the object with this handle. If its key was deleted meanwhile, the cluster
// refuses to use it.
func (t *token) object(handle uint64) *object {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.known[handle]
}

var whenListing = map[api.Code]returnValue{api.CodeForbidden: ckrFunctionFailed, api.CodeUnauthenticated: ckrFunctionFailed}

// changed makes the next search ask the cluster. It returns the present time.
func (t *token) changed() time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.changedAt = time.Now()
	return t.changedAt
}

// listNow is list for a change, which must not rest on what was there a moment ago.
func (t *token) listNow(ctx context.Context) (listed, error) { return t.list(ctx, time.Now()) }

// list returns all objects. Only one caller at a time asks the cluster, and the others use
// its answer.
func (t *token) list(ctx context.Context, connected time.Time) (listed, error) {
	select {
	case <-t.listing:
		defer func() { t.listing <- struct{}{} }()
	case <-ctx.Done():
		return listed{}, ctx.Err()
	}
	t.mu.Lock()
	fresh := time.Since(t.listedAt) < freshFor && t.listedAt.After(t.changedAt) && t.listedAt.After(connected)
	t.mu.Unlock()
	if fresh {
		return t.listed, nil
	}
	asked, now := time.Now(), listed{chains: map[string]storedChain{}}
	for key, err := range t.config.Custodian.Keys(ctx, t.config.Prefix) {
		objects := keyObjects(key)
		if err == nil && len(objects) > 0 {
			err = t.fetchChains(ctx, key, now.chains)
		}
		if err != nil {
			return listed{}, fromCluster(err, whenListing)
		}
		now.objects = append(now.objects, objects...)
	}
	certificates, err := t.certificates(ctx, now.objects, now.chains)
	if err != nil {
		return listed{}, fromCluster(err, whenListing)
	}
	now.objects = append(now.objects, certificates...)
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range now.objects {
		t.remember(o)
	}
	t.listed, t.listedAt = now, asked
	return now, nil
}

// remember gives an object its handle, with t.mu held.
func (t *token) remember(o *object) uint64 {
	handle, ok := t.handles[o.identity]
	if !ok {
		handle = uint64(len(t.handles) + 1)
		t.handles[o.identity] = handle
	}
	t.known[handle] = o
	return handle
}

// update gives the objects of a key that has just been made or changed their handles, and returns those of its halves.
func (t *token) update(key api.Key) (public, private uint64) {
	objects := keyObjects(key)
	t.changed()
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range objects {
		switch handle := t.remember(o); o.class() {
		case ckoPublicKey:
			public = handle
		case ckoPrivateKey:
			private = handle
		}
	}
	return public, private
}
