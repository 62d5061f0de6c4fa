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

// freshFor is how long a program gets the same list of keys, because programs search many
// times in a row. A program always sees the keys that existed when it connected.
const freshFor = time.Second

// maxLists is how many lists a token keeps. When it is reached, all are forgotten.
const maxLists = 1000

// token has the keys and certificates that all applications see. Their handles never change.
type token struct {
	config Config

	mu        sync.Mutex
	lists     map[selection]*keptList
	chains    map[string]storedChain // by NAME@VERSION: of the last whole list, and of the lists since
	large     bool                   // it had more than fewKeys when it was last listed
	changedAt time.Time              // when an application changed something
	handles   map[string]uint64      // by identity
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

// keptList is the last list of a selection.
type keptList struct {
	turn chan struct{} // holds one value while no caller lists; who has taken it may use the rest
	listed
	asked, answered time.Time
}

func newToken(config Config) *token {
	return &token{
		config: config, lists: map[selection]*keptList{}, chains: map[string]storedChain{}, handles: map[string]uint64{}, known: map[uint64]*object{},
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

// listNow returns all objects for a change, which must not rest on what was there a moment ago.
func (t *token) listNow(ctx context.Context) (listed, error) { return t.listFor(ctx, nil, time.Now()) }

// listFor returns the objects that may match a search. Those of a large token are listed whole only if the search
// names no key by its label or ID.
func (t *token) listFor(ctx context.Context, wanted template, connected time.Time) (listed, error) {
	narrow, names := selectionOf(wanted)
	t.mu.Lock()
	large := t.large
	t.mu.Unlock()
	if !large {
		if list, err := t.list(ctx, selection{few: true}, connected); !errors.Is(err, errLarge) {
			return list, err
		}
	}
	if names {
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
func (t *token) list(ctx context.Context, of selection, connected time.Time) (listed, error) {
	kept := t.kept(of)
	select {
	case <-kept.turn:
		defer func() { kept.turn <- struct{}{} }()
	case <-ctx.Done():
		return listed{}, ctx.Err()
	}
	t.mu.Lock()
	fresh := time.Since(kept.answered) < freshFor && kept.asked.After(t.changedAt) && kept.asked.After(connected)
	t.mu.Unlock()
	if fresh {
		return kept.listed, nil
	}
	asked := time.Now()
	now, err := t.fetch(ctx, of)
	if err != nil {
		return listed{}, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range now.objects {
		t.remember(o)
	}
	if of.kind == 0 {
		clear(t.chains)
	}
	maps.Copy(t.chains, now.chains)
	kept.listed, kept.asked, kept.answered = now, asked, time.Now()
	return now, nil
}

// kept returns the place of a selection's list.
func (t *token) kept(of selection) *keptList {
	t.mu.Lock()
	defer t.mu.Unlock()
	kept := t.lists[of]
	if kept == nil {
		if len(t.lists) >= maxLists {
			clear(t.lists)
		}
		kept = &keptList{turn: make(chan struct{}, 1)}
		kept.turn <- struct{}{}
		t.lists[of] = kept
	}
	return kept
}

// fetch asks the cluster for the objects of a selection.
func (t *token) fetch(ctx context.Context, of selection) (listed, error) {
	now := listed{chains: map[string]storedChain{}}
	keys, err := t.keysOf(ctx, of)
	if errors.Is(err, errLarge) {
		return listed{}, err
	}
	for i := 0; err == nil && i < len(keys); i++ {
		if objects := keyObjects(keys[i]); len(objects) > 0 {
			now.objects, err = append(now.objects, objects...), t.fetchChains(ctx, keys[i], now.chains)
		}
	}
	var certificates []*object
	if err == nil {
		certificates, err = t.certificates(ctx, now.objects, now.chains, of.kind == 0)
	}
	if err != nil {
		return listed{}, mapClusterError(err, whenListing)
	}
	now.objects = append(now.objects, certificates...)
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
