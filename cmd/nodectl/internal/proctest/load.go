package proctest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

const (
	// LoadClients is how many clients with keys of their own a load usually has.
	LoadClients = 4
	// actsPerConnection is how many acts a client does before it connects again.
	actsPerConnection = 50
	// loadKeys limits how many versions one load makes.
	loadKeys = 1500
	// loadTries is how often a client requests the same change before it gives up without
	// knowing the result. hasty is the longest wait of a client that hangs up early.
	loadTries      = 4
	maxCancelDelay = 20 * time.Millisecond
)

// Ledger generates client load and records the acknowledged results, which the cluster must preserve.
type Ledger struct {
	t testing.TB

	Folder  string                  // folder of its keys
	Creates int                     // for every 88 other acts, this many make a key
	KeyType func(*rand.Rand) string // of a new key
	Pause   time.Duration           // of each client before each act, for a load that need not saturate the nodes

	mu           sync.Mutex
	Limit        int         // how many versions may be made
	Acts         map[Act]int // how many were acknowledged, by their kind
	acked        []*ackedKey
	keys         []*ownKey       // those that were acknowledged
	unknown      map[string]bool // versions whose creation was requested and never answered
	Refused      map[string]int  // refusals by their code
	AllowedCodes []api.Code      // allowed in addition to those of a cluster with one node down
	made         int
	Requests     int // requests that change or use a key
	Signed       int
	slowest      time.Duration // slowest use that succeeded
}

// ackedKey is a version whose creation was acknowledged.
type ackedKey struct {
	ref    string // NAME@VERSION
	name   string
	typ    string
	public []byte // DER SubjectPublicKeyInfo; nil for AES
	mac    []byte // of an AES key: the first answer for MACMessage
	key    *ownKey
}

// ownKey is a name that only one client changes.
type ownKey struct {
	name, typ string
	versions  int
	doubtful  bool // its client does not know the result of a change, and leaves the key alone
	// may has one bit for each state that the key and its versions may have: see stateBits.
	may     atomic.Uint32
	touched atomic.Bool // it was not enabled all the time
}

// stateBits has a bit for each state of a version.
var stateBits = map[string]uint32{
	api.VersionEnabled: 1, api.VersionDisabled: 2, api.VersionPending: 4, api.VersionDestroying: 8,
	api.VersionDestroyed: 8,
}

// MACMessage is the input for which an AES key must always give the same MAC.
var MACMessage = []byte("what this key answers, first and last")

func NewLedger(t testing.TB) *Ledger {
	return &Ledger{
		t: t, Folder: "load", Creates: 12, KeyType: loadType, Limit: loadKeys, Acts: map[Act]int{},
		unknown: map[string]bool{}, Refused: map[string]int{},
	}
}

// reconnectIfDue makes a client connect again before its first act, and after every actsPerConnection acts. A
// client stays with the node that answered last, so in the end a few nodes would have all
// clients.
func reconnectIfDue(
	c *client.Client, acts int, connect func(*rand.Rand) (*client.Client, error), rng *rand.Rand,
) (*client.Client, error) {
	if acts%actsPerConnection != 0 {
		return c, nil
	}
	if c != nil {
		c.Close()
	}
	return connect(rng)
}

// Run is one client: it makes, changes and uses keys until ctx ends.
func (l *Ledger) Run(
	ctx context.Context, worker int, connect func(*rand.Rand) (*client.Client, error), rng *rand.Rand,
) {
	var own []*ownKey
	var c *client.Client
	for n := 0; ctx.Err() == nil; n++ {
		var err error
		if c, err = reconnectIfDue(c, n, connect, rng); err != nil {
			l.t.Errorf("client %d: %v", worker, err)
			return
		}
		time.Sleep(l.Pause)
		var old *ownKey
		if len(own) > 0 {
			old = own[rng.IntN(len(own))]
		}
		switch dice := rng.IntN(88+l.Creates) - l.Creates; {
		case dice < 0 || old == nil:
			if !l.reserveVersion() {
				// Otherwise it would only use keys, and keep the nodes too busy for anything else.
				retry.Sleep(ctx, devcmd.PollInterval)
				continue
			}
			name, typ := fmt.Sprintf("%s/%d-%05d", l.Folder, worker, n), l.KeyType(rng)
			if key := l.create(ctx, rng, c, name, typ); key != nil {
				own = append(own, key)
			}
		case 0 <= dice && dice < 3 && old != nil:
			l.rotate(ctx, rng, c, old)
		case 3 <= dice && dice < 10 && old != nil:
			l.changeState(ctx, rng, c, old)
		case dice == 10 && old != nil:
			l.list(ctx, c, fmt.Sprintf("%s/%d-", l.Folder, worker), own)
		default:
			if used := l.randomKey(rng); used != nil {
				l.use(ctx, c, used)
			} else {
				retry.Sleep(ctx, devcmd.PollInterval)
			}
		}
	}
}

func (l *Ledger) create(ctx context.Context, rng *rand.Rand, c *client.Client, name, typ string) *ownKey {
	made := l.addVersion(ctx, rng, typ, name+"@1", func(ctx context.Context) (api.Key, error) {
		return c.CreateKey(ctx, api.KeyCreateRequest{Name: name, Type: typ})
	})
	if made == nil {
		return nil
	}
	l.countAct(ActCreate)
	key := &ownKey{name: name, typ: typ, versions: 1}
	key.may.Store(stateBits[api.VersionEnabled])
	l.mu.Lock()
	made.key = key
	l.keys = append(l.keys, key)
	l.acked = append(l.acked, made)
	l.mu.Unlock()
	l.use(ctx, c, made)
	return key
}

func (l *Ledger) rotate(ctx context.Context, rng *rand.Rand, c *client.Client, key *ownKey) {
	if key.doubtful || key.may.Load() != stateBits[api.VersionEnabled] || !l.reserveVersion() {
		return
	}
	made := l.addVersion(ctx, rng, key.typ, fmt.Sprintf("%s@%d", key.name, key.versions+1),
		func(ctx context.Context) (rotated api.Key, err error) {
			_, err = c.Do(ctx, api.KeyRotate, api.KeyRequest{Key: key.name}, &rotated)
			return rotated, err
		})
	if made == nil {
		key.doubtful = true
		return
	}
	key.versions++
	l.countAct(ActRotate)
	l.mu.Lock()
	made.key = key
	l.acked = append(l.acked, made)
	l.mu.Unlock()
	l.use(ctx, c, made)
}

// changeState changes the state of all versions of a key, by one step.
func (l *Ledger) changeState(ctx context.Context, rng *rand.Rand, c *client.Client, key *ownKey) {
	if key.doubtful {
		return
	}
	wait, now := int64(30*24*time.Hour/time.Second), int64(0)
	what, route, to, request := ActEnable, api.KeyEnable, stateBits[api.VersionEnabled],
		any(api.KeyRequest{Key: key.name})
	switch dice := rng.IntN(10); {
	case key.may.Load() == stateBits[api.VersionPending]:
		what, route = ActUndelete, api.KeyUndelete
	case key.may.Load() == stateBits[api.VersionDisabled]:
	case key.may.Load() != stateBits[api.VersionEnabled]:
		return
	case dice < 6:
		what, route, to = ActDisable, api.KeyDisable, stateBits[api.VersionDisabled]
	case dice < 9:
		what, route, to, request = ActDelete, api.KeyDelete, stateBits[api.VersionPending],
			api.KeyDeleteRequest{Key: key.name, AfterSeconds: &wait}
	default:
		what = ActDestroy
		route = api.KeyDelete
		to = stateBits[api.VersionPending] | stateBits[api.VersionDestroyed]
		request = api.KeyDeleteRequest{Key: key.name, AfterSeconds: &now}
	}
	key.touched.Store(true)
	before := key.may.Load()
	key.may.Store(before | to)
	done := l.sendWithRetries(ctx, rng, route+" "+key.name, func(ctx context.Context) error {
		_, err := c.Do(ctx, route, request, new(api.Key))
		return err
	})
	if !done {
		key.doubtful = true
		return
	}
	key.may.Store(to)
	l.countAct(what)
	if what == ActDestroy {
		l.mu.Lock()
		l.made -= key.versions // others may be made instead
		l.mu.Unlock()
	}
}

func (l *Ledger) countRequest() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Requests++
}

// countAct counts an act that was acknowledged.
func (l *Ledger) countAct(what Act) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Acts[what]++
}

// Shortfall names the acts of which fewer were acknowledged than the test needs. It returns "" if
// there are enough.
func (l *Ledger) Shortfall(least map[Act]int, signed int) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var lacking []string
	for _, what := range slices.Sorted(maps.Keys(least)) {
		if l.Acts[what] < least[what] {
			lacking = append(lacking, fmt.Sprintf("%d of %d acts %q", l.Acts[what], least[what], what))
		}
	}
	if l.Signed < signed {
		lacking = append(lacking, fmt.Sprintf("%d of %d answers", l.Signed, signed))
	}
	return strings.Join(lacking, ", ")
}

// list compares a list from the newest state with what its client was told.
func (l *Ledger) list(ctx context.Context, c *client.Client, prefix string, own []*ownKey) {
	want := map[string]*ownKey{}
	for _, key := range own {
		want[key.name] = key
	}
	query := api.KeyListQuery{Prefix: prefix, Limit: api.MaxPage}
	for {
		var page api.Keys
		answer, err := c.Do(ctx, api.KeyList, query, &page)
		if err != nil {
			l.tolerateError(ctx, "list "+prefix, err)
			return
		}
		if answer.StateAge != 0 {
			return // the node says that its list may be incomplete
		}
		for _, listed := range page.Keys {
			key := want[listed.Name]
			delete(want, listed.Name)
			if key == nil {
				continue // made although its client got an error
			}
			for _, v := range listed.Versions {
				if int(v.Number) <= key.versions && stateBits[v.State]&key.may.Load() == 0 {
					l.t.Errorf("%s lists %s@%d as %s, which it cannot be (%#b)", answer.Node, key.name, v.Number,
						v.State, key.may.Load())
				}
			}
			if len(listed.Versions) < key.versions {
				l.t.Errorf("%s lists %d versions of %s, of which %d were acknowledged", answer.Node,
					len(listed.Versions), key.name, key.versions)
			}
		}
		if page.Next == "" {
			break
		}
		query.After = page.Next
	}
	for name := range want {
		l.t.Errorf("a list lacks %s, which was acknowledged", name)
	}
	l.countAct(ActList)
}

// loadType returns P-256 mostly. RSA keys take a device too long to be made often.
func loadType(rng *rand.Rand) string {
	switch rng.IntN(40) {
	case 0:
		return "rsa-2048"
	case 1, 2, 3:
		return "ed25519"
	case 4, 5, 6:
		return "aes-256"
	case 7, 8:
		return "ecdsa-p384"
	}
	return "ecdsa-p256"
}

func (l *Ledger) reserveVersion() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.made >= l.Limit {
		return false
	}
	l.made++
	return true
}

func (l *Ledger) randomKey(rng *rand.Rand) *ackedKey {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.acked) == 0 {
		return nil
	}
	return l.acked[rng.IntN(len(l.acked))]
}

// addVersion requests a new version and records it once it is acknowledged. It returns nil if the
// result is unknown.
func (l *Ledger) addVersion(
	ctx context.Context, rng *rand.Rand, typ, ref string, ask func(context.Context) (api.Key, error),
) (made *ackedKey) {
	l.mu.Lock()
	l.unknown[ref] = true
	l.mu.Unlock()
	l.sendWithRetries(ctx, rng, "make "+ref, func(ctx context.Context) error {
		key, err := ask(ctx)
		if err == nil {
			made = l.acknowledge(typ, ref, key)
		}
		if errors.Is(err, &api.Error{Code: api.CodeConflict}) && strings.Contains(err.Error(), "was aborted") {
			l.mu.Lock()
			delete(l.unknown, ref) // certainly not made: there must be no such key
			l.mu.Unlock()
		}
		return err
	})
	return made
}

// sendWithRetries requests one change, with one request ID for all tries, and reports whether it is known
// to be done. Some clients hang up, and some do not ask again.
func (l *Ledger) sendWithRetries(
	ctx context.Context, rng *rand.Rand, what string, ask func(context.Context) error,
) bool {
	id := requestID(rng)
	for range 1 + rng.IntN(loadTries) {
		try, hangUp := context.WithCancel(client.WithRequestID(ctx, id))
		if rng.IntN(10) == 0 {
			try, hangUp = context.WithTimeout(try, time.Duration(rng.Int64N(int64(maxCancelDelay))))
		}
		l.countRequest()
		err := ask(try)
		gone := try.Err() != nil
		hangUp()
		if err == nil {
			return true
		}
		if errors.Is(err, &api.Error{Code: api.CodeConflict}) && strings.Contains(err.Error(), "was aborted") {
			l.mu.Lock()
			l.Refused["aborted"]++
			l.mu.Unlock()
			return false
		}
		if !gone && !l.tolerateError(ctx, what, err) {
			return false
		}
	}
	return false
}

func requestID(rng *rand.Rand) (id [16]byte) {
	for i := range id {
		id[i] = byte(rng.Uint32())
	}
	return id
}

func (l *Ledger) acknowledge(typ, ref string, key api.Key) *ackedKey {
	newest := key.Versions[len(key.Versions)-1]
	k := &ackedKey{
		ref: fmt.Sprintf("%s@%d", key.Name, newest.Number), name: key.Name, typ: key.Type, public: newest.Public,
	}
	if k.ref != ref || k.typ != typ || (k.public == nil) != (typ == "aes-256") || newest.State != api.VersionEnabled {
		l.t.Errorf("asked for %s of type %s and got %s of type %s, %s", ref, typ, k.ref, k.typ, newest.State)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.unknown, ref)
	return k
}

// Allow lets the load make this many more versions.
func (l *Ledger) Allow(more int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Limit = max(l.Limit, l.made+more)
}

// Load runs clients until stop is called: count clients with keys of their own, and rivals if r
// is not nil.
func (p *Cluster) Load(seed uint64, l *Ledger, count int, r *Rivals) (stop func()) {
	p.T.Helper()
	ctx, cancel := context.WithCancel(p.T.Context())
	var clients sync.WaitGroup
	all := count
	if r != nil {
		all += RivalClients
	}
	for i := range all {
		rng := rand.New(rand.NewPCG(seed, uint64(i)))
		if i < count {
			clients.Go(func() { l.Run(ctx, i, p.connect, rng) })
			continue
		}
		clients.Go(func() { r.Run(ctx, i-count, p.connect, rng) })
	}
	return func() {
		cancel()
		clients.Wait()
	}
}

// String summarises a load.
func (l *Ledger) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("%d keys of %d names acknowledged, %d unknown; acts: %v; %d answers, the slowest after %v; refusals: %v",
		len(l.acked), len(l.keys), len(l.unknown), l.Acts, l.Signed, l.slowest.Round(time.Millisecond), l.Refused)
}

// Uses returns how many signatures were made.
func (l *Ledger) Uses() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Signed
}

// Progress is this many creates and uses.
const progressCreates, progressUses = 2, 20

// AwaitProgress waits until clients have made and used enough further keys.
func (l *Ledger) AwaitProgress(p *Cluster) {
	p.T.Helper()
	count := func() (creates, uses int) {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.Acts[ActCreate], l.Signed
	}
	creates, uses := count()
	p.Eventually("clients make and use keys", func(context.Context) error {
		if c, u := count(); c < creates+progressCreates || u < uses+progressUses {
			return fmt.Errorf("%d keys made, and %d uses", c-creates, u-uses)
		}
		return nil
	})
}

// Count returns how many keys were acknowledged.
func (l *Ledger) Count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.keys)
}
