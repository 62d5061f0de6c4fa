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
	objects   []*object // of the last list
	listedAt  time.Time
	changedAt time.Time         // when an application made a key
	handles   map[string]uint64 // by identity
	known     map[uint64]*object

	unreadable map[string]string // reasons by file of certificates; only the caller that lists uses it
}

func newToken(config Config) *token {
	t := &token{config: config, listing: make(chan struct{}, 1), handles: map[string]uint64{}, known: map[uint64]*object{}}
	t.listing <- struct{}{}
	return t
}

// find returns the handles of the objects that match a search. connected is when the program
// connected.
func (t *token) find(ctx context.Context, wanted template, connected time.Time) ([]uint64, error) {
	objects, err := t.list(ctx, connected)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var found []uint64
	for _, o := range objects {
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
	listed := slices.ContainsFunc(t.objects, func(o *object) bool { return o.matches(template{{ckaLabel, label}}) })
	t.mu.Unlock()
	if listed { // it differs in another attribute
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

// list returns all objects. Only one caller at a time asks the cluster, and the others use
// its answer.
func (t *token) list(ctx context.Context, connected time.Time) ([]*object, error) {
	select {
	case <-t.listing:
		defer func() { t.listing <- struct{}{} }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	t.mu.Lock()
	objects, fresh := t.objects, time.Since(t.listedAt) < freshFor && t.listedAt.After(t.changedAt) && t.listedAt.After(connected)
	t.mu.Unlock()
	if fresh {
		return objects, nil
	}
	asked := time.Now()
	objects = nil
	for key, err := range t.config.Custodian.Keys(ctx, t.config.Prefix) {
		if err != nil {
			return nil, fromCluster(err, whenListing)
		}
		objects = append(objects, keyObjects(key)...)
	}
	objects = append(objects, certificateObjects(t.certificates(), objects)...)
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range objects {
		t.remember(o)
	}
	t.objects, t.listedAt = objects, asked
	return objects, nil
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

// certificates reads the folder. It reports a file that cannot be read, and again only if the
// reason changes.
func (t *token) certificates() []*x509.Certificate {
	now := map[string]string{}
	found := readCertificates(t.config.Certificates, func(file string, err error) {
		now[file] = err.Error()
		if t.unreadable[file] != err.Error() {
			t.config.report("certificates", file, err)
		}
	})
	t.unreadable = now
	return found
}

// add adds a key that has just been made, and returns the handles of its halves.
func (t *token) add(key api.Key) (public, private uint64, err error) {
	objects := keyObjects(key)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.changedAt = time.Now()
	for _, o := range objects {
		switch handle := t.remember(o); o.class() {
		case ckoPublicKey:
			public = handle
		case ckoPrivateKey:
			private = handle
		}
	}
	if public == 0 || private == 0 {
		return 0, 0, refuse(ckrDeviceError, "the cluster has made key %s, but it cannot be used", key.Name)
	}
	return public, private, nil
}
