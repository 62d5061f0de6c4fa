package proctest

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	RivalClients = 4
	// rivalNames is how many names the clients change at a time, until one of them has
	// rivalActs acts or rivalUnknown unknown results in its history. The time for a check grows
	// fast with both.
	rivalNames   = 3
	rivalActs    = 60
	rivalUnknown = 8
	// At least rivalLeast of each act, and rivalSigns signatures and refusals of one, must have
	// a known result.
	rivalLeast, rivalSigns = 2, 20
	// checkTimeout limits the check of one name's history.
	checkTimeout = time.Minute
	// staleTime is the policy's stale-for under rivals.
	staleTime = 5 * time.Second
)

// Rivals are clients that change the same keys at the same time. Each name has a history of
// what they were told.
type Rivals struct {
	t      testing.TB
	Folder string // folder of their keys
	epoch  time.Time
	stale  atomic.Int64 // how old a state may be with which a key is used, in nanoseconds

	mu        sync.Mutex
	histories []*history
	left      []*history // histories whose keys are still to be destroyed
	unknown   map[*history]int
	publics   map[string]string // public keys by NAME@VERSION
}

// NewRivals makes the nodes use keys with a state that is at most staleTime old.
func NewRivals(p *Cluster) *Rivals {
	r := &Rivals{t: p.T, Folder: "rival", epoch: time.Now(), unknown: map[*history]int{}, publics: map[string]string{}}
	r.SetStaleFor(p, staleTime)
	return r
}

// SetStaleFor sets how old a state may be with which nodes use keys.
func (r *Rivals) SetStaleFor(p *Cluster, limit time.Duration) {
	p.Nodectl(nil, "operator", "policy", "--stale-for", limit.String(), "--reason", "use keys by a young state")
	r.stale.Store(int64(limit))
}

func (r *Rivals) now() int64 { return int64(time.Since(r.epoch)) }

// pickHistory returns one of the names that the clients change now.
func (r *Rivals) pickHistory(rng *rand.Rand) *history {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.histories) > 0 {
		over := false
		for _, h := range r.histories[len(r.histories)-rivalNames:] {
			over = over || len(h.acts) >= rivalActs || r.unknown[h] >= rivalUnknown
		}
		if !over {
			return r.histories[len(r.histories)-1-rng.IntN(rivalNames)]
		}
	}
	r.left = append(r.left, r.histories[max(0, len(r.histories)-rivalNames):]...)
	for range rivalNames {
		r.histories = append(r.histories, &history{name: fmt.Sprintf("%s/%05d", r.Folder, len(r.histories))})
	}
	return r.histories[len(r.histories)-1]
}

// destroyLeft destroys a key that the clients do not change any more, because devices may have
// little room. If that fails, it is tried again later, as long as the key's history can be
// checked.
func (r *Rivals) destroyLeft(ctx context.Context, id int, c *client.Client, rng *rand.Rand) {
	r.mu.Lock()
	var h *history
	if len(r.left) > 0 {
		h, r.left = r.left[0], r.left[1:]
	}
	r.mu.Unlock()
	if h == nil {
		return
	}
	r.change(ctx, id, c, rng, h, ActUndelete, api.KeyUndelete, api.KeyRequest{Key: h.name})
	if r.change(ctx, id, c, rng, h, ActDestroy, api.KeyDelete,
		api.KeyDeleteRequest{Key: h.name, AfterSeconds: new(int64)}) == opUnknown {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.unknown[h] < rivalUnknown*3/2 {
			r.left = append(r.left, h)
		}
	}
}

// Run is one client, until ctx ends. It connects again now and then, because the members may
// have changed.
func (r *Rivals) Run(ctx context.Context, id int, connect func(*rand.Rand) (*client.Client, error), rng *rand.Rand) {
	var c *client.Client
	for n := 0; ctx.Err() == nil; n++ {
		var err error
		if c, err = reconnectIfDue(c, n, connect, rng); err != nil {
			r.t.Errorf("rival %d: %v", id, err)
			return
		}
		r.destroyLeft(ctx, id, c, rng)
		h := r.pickHistory(rng)
		r.mu.Lock()
		begun := len(h.acts) > 0
		r.mu.Unlock()
		switch dice := rng.IntN(100); {
		case !begun && dice < 50 || dice < 5:
			r.change(ctx, id, c, rng, h, ActCreate, api.KeyCreate,
				api.KeyCreateRequest{Name: h.name, Type: "ecdsa-p256"})
		case dice < 17:
			r.change(ctx, id, c, rng, h, ActRotate, api.KeyRotate, api.KeyRequest{Key: h.name})
		case dice < 25:
			r.change(ctx, id, c, rng, h, ActDisable, api.KeyDisable, api.KeyRequest{Key: h.name})
		case dice < 38:
			r.change(ctx, id, c, rng, h, ActEnable, api.KeyEnable, api.KeyRequest{Key: h.name})
		case dice < 43:
			month := int64(30 * 24 * time.Hour / time.Second)
			r.change(ctx, id, c, rng, h, ActDelete, api.KeyDelete,
				api.KeyDeleteRequest{Key: h.name, AfterSeconds: &month})
		case dice < 45:
			r.change(ctx, id, c, rng, h, ActDestroy, api.KeyDelete,
				api.KeyDeleteRequest{Key: h.name, AfterSeconds: new(int64)})
		case dice < 55:
			r.change(ctx, id, c, rng, h, ActUndelete, api.KeyUndelete, api.KeyRequest{Key: h.name})
		case dice < 75:
			r.list(ctx, id, c, h)
		default:
			r.sign(ctx, c, h)
		}
		select {
		case <-ctx.Done():
		// leave time for the others, and for the check
		case <-time.After(time.Duration(rng.Int64N(int64(20 * time.Millisecond)))):
		}
	}
}

func (r *Rivals) record(h *history, id int, call, ret int64, what Act, out outcome) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if out.status == opUnknown {
		ret = forever
		r.unknown[h]++
	}
	h.acts = append(h.acts, porcupine.Operation{ClientId: id, Call: call, Return: ret, Input: what, Output: out})
	for i, v := range out.versions {
		r.publics[fmt.Sprintf("%s@%d", h.name, i+1)] = v.public
	}
}

// change requests one change, with one request ID for all tries, until the result is known or
// the client gives up.
func (r *Rivals) change(
	ctx context.Context, id int, c *client.Client, rng *rand.Rand, h *history, what Act, route string, request any,
) opStatus {
	request16 := requestID(rng)
	call, fate := r.now(), opUnknown
	var key api.Key
	for range 1 + rng.IntN(loadTries) {
		try, hangUp := context.WithCancel(client.WithRequestID(ctx, request16))
		if rng.IntN(20) == 0 {
			try, hangUp = context.WithTimeout(try, time.Duration(rng.Int64N(int64(maxCancelDelay))))
		}
		key = api.Key{}
		_, err := c.Do(try, route, request, &key)
		hangUp()
		if fate = statusFromError(err); fate != opUnknown {
			break
		}
	}
	ret := r.now()
	r.record(h, id, call, ret, what, outcome{status: fate})
	if fate == opDone { // the answer shows the key after the change
		r.record(h, id, call, ret, ActList, outcome{opDone, versionsOf(key)})
	}
	return fate
}

func statusFromError(err error) opStatus {
	var said *api.Error
	if err == nil {
		return opDone
	}
	if errors.As(err, &said) {
		switch said.Code {
		case api.CodeExists:
			return opExists
		case api.CodeNotFound:
			return opNotFound
		case api.CodeWrongState:
			return opWrongState
		case api.CodeConflict:
			if strings.Contains(said.Message, "was aborted") {
				return opNotDone
			}
		}
	}
	return opUnknown
}

func versionsOf(key api.Key) (versions []listedVersion) {
	for _, v := range key.Versions {
		if v.Gone() { // whether all devices have confirmed does not matter here
			v.State = api.VersionDestroyed
		}
		versions = append(versions, listedVersion{v.State, string(v.Public)})
	}
	return versions
}

// list lists the key by its name. It ignores the list of a node that says that it may be
// incomplete.
func (r *Rivals) list(ctx context.Context, id int, c *client.Client, h *history) {
	call := r.now()
	var page api.Keys
	answer, err := c.Do(ctx, api.KeyList, api.KeyListQuery{Prefix: h.name, Limit: 1}, &page)
	if err != nil || answer.StateAge != 0 {
		return
	}
	out := outcome{status: opDone}
	if len(page.Keys) > 0 {
		out.versions = versionsOf(page.Keys[0])
	}
	r.record(h, id, call, r.now(), ActList, out)
}

// sign signs with the newest version that the node knows.
func (r *Rivals) sign(ctx context.Context, c *client.Client, h *history) {
	digest := sha256.Sum256([]byte(h.name))
	s := signing{call: r.now()}
	var signed api.SignResponse
	_, err := c.Do(ctx, api.KeySign,
		api.SignRequest{Key: h.name, Inputs: [][]byte{digest[:]}, Hash: api.SHA256}, &signed)
	s.ret, s.stale, s.version, s.status = r.now(), time.Duration(r.stale.Load()), int(signed.Version),
		statusFromError(err)
	if s.status == opUnknown {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(signed.Signatures) == 1 {
		s.signature = signed.Signatures[0]
	}
	h.signs = append(h.signs, s)
}

// verify verifies every signature with the public key of its version, if that is known, and
// returns how many it has verified. It is called when no more public keys can become known.
func (r *Rivals) verify(h *history) (verified int) {
	digest := sha256.Sum256([]byte(h.name))
	for _, s := range h.signs {
		der := r.publics[fmt.Sprintf("%s@%d", h.name, s.version)]
		if s.status != opDone || der == "" {
			continue
		}
		if public, err := x509.ParsePKIXPublicKey([]byte(der)); err != nil ||
			!Verifies(public, digest[:], s.signature) {
			r.t.Errorf("%s@%d: %v, %v", h.name, s.version, ErrWrongAnswer, err)
		}
		verified++
	}
	return verified
}

// Shortfall names the acts with too few known results for a test. It returns "" if there are
// enough.
func (r *Rivals) Shortfall() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	known, signs := map[Act]int{}, 0
	for _, h := range r.histories {
		for _, a := range h.acts {
			if a.Output.(outcome).status == opDone {
				known[a.Input.(Act)]++
			}
		}
		signs += len(h.signs)
	}
	var lacking []string
	for _, what := range []Act{
		ActCreate, ActRotate, ActDisable, ActEnable, ActDelete, ActDestroy, ActUndelete, ActList,
	} {
		if known[what] < rivalLeast {
			lacking = append(lacking, fmt.Sprintf("%d of %d rival acts %q", known[what], rivalLeast, what))
		}
	}
	if signs < rivalSigns {
		lacking = append(lacking, fmt.Sprintf("%d of %d rival signatures", signs, rivalSigns))
	}
	return strings.Join(lacking, ", ")
}

// AwaitEnough waits until the clients have enough known results for Check.
func (r *Rivals) AwaitEnough() {
	r.t.Helper()
	Eventually(r.t, "rivals have done enough", func(context.Context) error {
		if lacks := r.Shortfall(); lacks != "" {
			return errors.New(lacks)
		}
		return nil
	})
}

// Check compares every history with the model, after the clients have ended.
func (r *Rivals) Check() {
	r.t.Helper()
	if lacks := r.Shortfall(); lacks != "" {
		r.t.Errorf("too little to check: %s", lacks)
	}
	acts, unknown, signs, verified, undecided := 0, 0, 0, 0, 0
	for _, h := range r.histories {
		verified += r.verify(h)
		acts, unknown, signs = acts+len(h.acts), unknown+r.unknown[h], signs+len(h.signs)
		switch h.linearizable(checkTimeout) {
		case porcupine.Illegal:
			r.t.Errorf("not linearizable: %s", h.describe())
		case porcupine.Unknown:
			undecided++
			r.t.Logf("not decided in %v: %s", checkTimeout, h.describe())
		}
		if bad := h.badSigns(); len(bad) > 0 {
			r.t.Errorf("%s\n%s", strings.Join(bad, "\n"), h.describe())
		}
	}
	r.t.Logf("%d histories of %d acts, %d of them unknown, %d histories not decided; %d signatures and refusals of one, %d verified",
		len(r.histories), acts, unknown, undecided, signs, verified)
	if verified == 0 || undecided > len(r.histories)/10 {
		r.t.Errorf("too little was checked: %d signatures verified, %d histories of %d not decided", verified,
			undecided, len(r.histories))
	}
}
