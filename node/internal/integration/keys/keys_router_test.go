package keys_test

import (
	"context"
	"crypto"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	remote "github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// slowDevice is a token that takes its time for each use of a key, and does a certain number of them
// at a time.
type slowDevice struct {
	hsm.Device
	takes  time.Duration
	places chan struct{}
	uses   atomic.Int64 // that began
}

func newSlowDevice(takes time.Duration, width int) *slowDevice {
	return &slowDevice{Device: unclosed{soft.NewMemory(soft.Options{})}, takes: takes, places: make(chan struct{}, width)}
}

// unclosed is a device that stays usable after its node has closed it.
type unclosed struct{ hsm.Device }

func (unclosed) Close() error { return nil }

func (d *slowDevice) open(context.Context) (hsm.Device, error) { return d, nil }

func (d *slowDevice) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	info.Kind = "pkcs11"
	return info, err
}

// work takes the time of one use. Like a module of PKCS #11, it cannot be cancelled.
func (d *slowDevice) work() {
	d.places <- struct{}{}
	defer func() { <-d.places }()
	d.uses.Add(1)
	time.Sleep(d.takes)
}

func (d *slowDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	d.work()
	return d.Device.Sign(ctx, slot, input, options)
}

func (d *slowDevice) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, options hsm.DecryptOptions) ([]byte, error) {
	d.work()
	return d.Device.Decrypt(ctx, slot, ciphertext, options)
}

func (d *slowDevice) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	d.work()
	return d.Device.ECDH(ctx, slot, peer)
}

func (d *slowDevice) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	d.work()
	return d.Device.Seal(ctx, slot, plaintext, additional)
}

func (d *slowDevice) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	d.work()
	return d.Device.Open(ctx, slot, sealed, additional)
}

func (d *slowDevice) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	d.work()
	return d.Device.CMAC(ctx, slot, message)
}

func (d *slowDevice) Random(ctx context.Context, n int) ([]byte, error) {
	d.work()
	return d.Device.Random(ctx, n)
}

// Generate takes as long as a card needs for an RSA key. Nothing else is done meanwhile.
func (d *slowDevice) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	if keyType == hsm.RSA2048 {
		d.places <- struct{}{}
		defer func() { <-d.places }()
		time.Sleep(20 * time.Second)
	}
	return d.Device.Generate(ctx, slot, keyType, attributes)
}

// slowFixture is a cluster whose devices are slow.
type slowFixture struct {
	*clustertest.Fixture
	devices []*slowDevice
}

// hop is how long a message takes between two nodes, or from a client to a node.
const hop = 250 * time.Microsecond

// startSlow starts a cluster with these devices, and lets all of them hold the key "k".
func startSlow(t *testing.T, devices ...*slowDevice) *slowFixture {
	t.Helper()
	return startSlowAs(t, devices, func(d *slowDevice) nodetest.Opener { return d.open })
}

// startSlowAs is startSlow with another way to open each device.
func startSlowAs(t *testing.T, devices []*slowDevice, opener func(*slowDevice) nodetest.Opener) *slowFixture {
	t.Helper()
	f := clustertest.Start(t, len(devices), nodetest.Options{Plug: func(member int) nodetest.Opener { return opener(devices[member]) }})
	f.Create(f.Leader(), "k", hsm.ECDSAP256)
	everywhere(f, "k")
	for i, m := range f.Members {
		for _, other := range f.Members[:i] {
			f.Network.Delay(m.Host, other.Host, hop)
		}
	}
	return &slowFixture{f, devices}
}

// uses returns how many uses all devices have begun.
func (f *slowFixture) uses() (n int64) {
	for _, d := range f.devices {
		n += d.uses.Load()
	}
	return n
}

// createNamed makes a key whose policy names all clients that there are.
func (f *slowFixture) createNamed() string {
	f.T.Helper()
	spec := node.KeySpec{Name: "named", Type: hsm.ECDSAP256}
	for c := range f.Leader().View().Clients() {
		spec.Clients = append(spec.Clients, c.Fingerprint)
	}
	if _, err := f.Leader().CreateKey(f.T.Context(), spec); err != nil {
		f.T.Fatal(err)
	}
	everywhere(f.Fixture, spec.Name)
	return spec.Name
}

// everywhere waits until every member knows that all devices hold a key.
func everywhere(f *clustertest.Fixture, name string) {
	f.T.Helper()
	f.Eventually(name+" is in all devices", func() bool {
		for _, m := range f.Members {
			if key, ok := m.View().Key(name); !ok || len(m.View().Coverage(key.ID, key.Newest)) < len(f.Members) {
				return false
			}
		}
		return true
	})
}

// served is what callers got while they were measured.
type served struct {
	rate   float64 // signatures a second
	median time.Duration
	twice  float64 // the share of the signatures that a second device made too
}

// sign lets callers sign without a pause, and measures them after four seconds. If named is set, the
// key's policy names its clients, so that no node passes a use on.
func (f *slowFixture) sign(clients, callers int, named bool, lasts time.Duration) served {
	f.T.Helper()
	var mu sync.Mutex
	var took []time.Duration
	var working sync.WaitGroup
	ctx, cancel := context.WithCancel(f.T.Context())
	defer cancel()
	var remotes []*remote.Client
	for i := range clients {
		remotes = append(remotes, f.Client())
		for _, m := range f.Members {
			f.Network.Delay(m.Host, fmt.Sprintf("127.0.1.%d", i+1), hop)
		}
	}
	name := "k"
	if named {
		name = f.createNamed()
	}
	for _, r := range remotes {
		key, err := r.Key(ctx, name)
		if err != nil {
			f.T.Fatal(err)
		}
		for range callers {
			working.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					if _, err := key.Sign(nil, clustertest.Digest[:], crypto.SHA256); err != nil {
						f.T.Error(err)
					}
					mu.Lock()
					took = append(took, time.Since(began))
					mu.Unlock()
				}
			})
		}
	}
	time.Sleep(4 * time.Second) // until the nodes know how fast the devices are
	mu.Lock()
	took = nil
	mu.Unlock()
	before := f.uses()
	time.Sleep(lasts)
	mu.Lock()
	all, used := slices.Sorted(slices.Values(took)), f.uses()-before
	mu.Unlock()
	cancel()
	working.Wait()
	if len(all) == 0 {
		f.T.Fatal("nothing was signed")
	}
	return served{float64(len(all)) / lasts.Seconds(), all[len(all)/2], float64(used)/float64(len(all)) - 1}
}

// Together, the devices sign about as fast as the sum of them, and hardly anything twice. If there are
// fewer callers than devices, each waits only for its own signature.
func TestDevicesShareTheWork(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	const fast, slow = 30 * time.Millisecond, 120 * time.Millisecond
	equal := []time.Duration{fast, fast, fast, fast, fast}
	for what, c := range map[string]struct {
		takes            []time.Duration
		width            int
		clients, callers int
		named            bool
		short            bool          // runs with -short too
		share            float64       // of what the devices can do; 0: as many as there are callers
		median           time.Duration // at most
	}{
		"one client with 4 callers":          {takes: equal, clients: 1, callers: 4, share: 0.95 * 4 / 5, median: fast + 3*time.Millisecond},
		"4 clients":                          {takes: equal, clients: 4, callers: 1, share: 0.95 * 4 / 5, median: fast + 3*time.Millisecond},
		"one client with 5 callers":          {takes: equal, clients: 1, callers: 5, share: 0.95},
		"one client with 32 callers":         {takes: equal, clients: 1, callers: 32, share: 0.95},
		"5 clients":                          {takes: equal, clients: 5, callers: 1, share: 0.95},
		"32 clients":                         {short: true, takes: equal, clients: 32, callers: 1, share: 0.95},
		"a slow device among fast ones":      {short: true, takes: []time.Duration{fast, fast, slow}, clients: 16, callers: 1, share: 0.95},
		"a slow device and as many callers":  {takes: []time.Duration{fast, fast, slow}, clients: 1, callers: 3, share: 0.95},
		"a very slow device":                 {takes: []time.Duration{slow * 4, fast, fast}, clients: 8, callers: 1, share: 0.95},
		"a very slow device of another node": {takes: []time.Duration{fast, fast, slow * 4}, clients: 8, callers: 1, share: 0.95},
		"a key that names its only client":   {short: true, takes: equal, clients: 1, callers: 10, named: true, share: 0.95},
		"a key that names its client, which has 4 callers": {takes: equal, clients: 1, callers: 4, named: true, share: 0.95 * 4 / 5,
			median: fast + 3*time.Millisecond},
		"devices that do 8 at a time": {takes: []time.Duration{fast, fast, fast}, width: 8, clients: 1, callers: 48, share: 0.95},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			if testing.Short() && !c.short {
				t.Skip("one of many loads")
			}
			synctest.Test(t, func(t *testing.T) {
				var devices []*slowDevice
				var all float64
				for _, takes := range c.takes {
					devices = append(devices, newSlowDevice(takes, max(c.width, 1)))
					all += float64(max(c.width, 1)) / takes.Seconds()
				}
				got := startSlow(t, devices...).sign(c.clients, c.callers, c.named, 6*time.Second)
				t.Logf("%.0f signatures a second, %.3f of what the devices can do; median %v; %.4f twice", got.rate, got.rate/all, got.median, got.twice)
				if got.rate < c.share*all {
					t.Errorf("the devices can do %.0f", all)
				}
				if c.median > 0 && got.median > c.median {
					t.Errorf("a signature takes %v", fast)
				}
				if got.twice >= 0.01 {
					t.Error("too many are made twice")
				}
			})
		})
	}
}
