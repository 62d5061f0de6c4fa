package keys_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func equalDevices(n int, takes time.Duration) (devices []*slowDevice) {
	for range n {
		devices = append(devices, newSlowDevice(takes, 1))
	}
	return devices
}

// The other devices do all the work while one makes a key for 20 seconds or is gone. Later it does its
// part again.
func TestOthersWorkForADevice(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const takes = 30 * time.Millisecond
		f := startSlow(t, equalDevices(4, takes)...)
		m := f.Members[0]
		var done atomic.Int64
		var working sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		for range 16 {
			working.Go(func() {
				for ctx.Err() == nil {
					if _, err := clustertest.Use(t.Context(), m.Node,
						keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}); err != nil {
						t.Error(err)
					}
					done.Add(1)
				}
			})
		}
		rate := func(what string, devices int) {
			t.Helper()
			time.Sleep(time.Second)
			before := done.Load()
			time.Sleep(6 * time.Second)
			got, can := float64(done.Load()-before)/6, float64(devices)/takes.Seconds()
			if t.Logf("%s: %.0f signatures a second, %.3f of what %d devices can do", what, got, got/can, devices); got < 0.95*can {
				t.Errorf("%s: %.0f signatures a second, and the devices can do %.0f", what, got, can)
			}
		}
		rate("all", 4)
		made := make(chan error)
		go func() {
			_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "long", Type: hsm.RSA2048})
			made <- err
		}()
		rate("one makes a key", 3)
		if err := <-made; err != nil {
			t.Error(err)
		}
		rate("the key is made", 4)
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		rate("one is gone", 3)
		m.Device.Heal()
		f.AwaitDevice(m)
		rate("it is back", 4)
		cancel()
		working.Wait()
	})
}

// Every operation is shared, not only signatures.
func TestDevicesShareEveryOperation(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const takes = 30 * time.Millisecond
		f := startSlow(t, equalDevices(3, takes)...)
		m := f.Members[0]
		f.Create(m, "a", hsm.AES256)
		everywhere(f.Fixture, "a")
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "r", Type: hsm.RSA2048, Usage: fsm.Encrypt | fsm.Decrypt}); err != nil {
			t.Fatal(err)
		}
		everywhere(f.Fixture, "r")
		use := func(u keys.Operation) func() ([]byte, error) {
			return func() ([]byte, error) {
				used, err := clustertest.Use(t.Context(), m.Node, u)
				return used.Output, err
			}
		}
		sealed, err := use(keys.Operation{Key: "a", Verb: fsm.Encrypt, Input: []byte("value")})()
		if err != nil {
			t.Fatal(err)
		}
		encrypted, err := use(keys.Operation{Key: "r", Verb: fsm.Encrypt, Input: []byte("value"), Hash: crypto.SHA256})()
		if err != nil {
			t.Fatal(err)
		}
		peer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		public, err := x509.MarshalPKIXPublicKey(&peer.PublicKey)
		if err != nil {
			t.Fatal(err)
		}
		for what, do := range map[string]func() ([]byte, error){
			"encrypt": use(keys.Operation{Key: "a", Verb: fsm.Encrypt, Input: []byte("value")}),
			"decrypt": use(keys.Operation{Key: "a", Verb: fsm.Decrypt, Input: sealed}),
			"RSA":     use(keys.Operation{Key: "r", Verb: fsm.Decrypt, Input: encrypted, Hash: crypto.SHA256}),
			"derive":  use(keys.Operation{Key: "k", Verb: fsm.Derive, Input: public}),
			"MAC":     use(keys.Operation{Key: "a", Verb: fsm.MAC, Input: []byte("message")}),
			"random":  func() ([]byte, error) { return m.Client().Random(t.Context(), 32) },
		} {
			var working sync.WaitGroup
			began, each := time.Now(), 50
			for range 12 {
				working.Go(func() {
					for range each {
						if out, err := do(); err != nil || len(out) == 0 {
							t.Errorf("%s: %x, %v", what, out, err)
						}
					}
				})
			}
			working.Wait()
			if took, could := time.Since(began), time.Duration(12*each)*takes/3; took > could*100/95 {
				t.Errorf("%s took %v, and the devices could do it in %v", what, took, could)
			}
		}
	})
}

// A request with a thousand digests is shared by the devices. The signatures come in the order of the
// digests, and none is made twice. Nothing is added to the replicated log.
func TestDevicesShareABatch(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const takes = 30 * time.Millisecond
		f := startSlow(t, equalDevices(5, takes)...)
		remote := f.Client()
		request := api.SignRequest{Key: "k", Hash: api.SHA256}
		for i := range api.MaxInputs {
			sum := sha256.Sum256(binary.BigEndian.AppendUint64(nil, uint64(i)))
			request.Inputs = append(request.Inputs, sum[:])
		}
		virtualtime.Sleep(time.Minute) // until the nodes have reported their devices
		index := f.Leader().View().Index()
		before, began := f.uses(), time.Now()
		var response api.SignResponse
		if _, err := remote.Do(t.Context(), api.KeySign, request, &response); err != nil {
			t.Fatal(err)
		}
		if len(response.Signatures) != len(request.Inputs) {
			t.Fatalf("%d signatures of %d digests", len(response.Signatures), len(request.Inputs))
		}
		took, could := time.Since(began), api.MaxInputs*takes/5
		t.Logf("%v, %d uses", took, f.uses()-before)
		if took > could*100/95 {
			t.Errorf("it took %v, and the devices could do it in %v", took, could)
		}
		if more := f.uses() - before - api.MaxInputs; more > 10 {
			t.Errorf("%d signatures were made twice", more)
		}
		virtualtime.Sleep(time.Minute) // a report would have come by then
		if now := f.Leader().View().Index(); now != index {
			t.Errorf("the log has grown from %d to %d entries", index, now)
		}
		key, err := f.Leader().Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		for i, signature := range response.Signatures {
			if !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), request.Inputs[i], signature) {
				t.Fatalf("signature %d is not valid", i)
			}
		}
	})
}

// blockwise is a device that takes its time for each block of a value, as a card does with AES-GCM.
type blockwise struct{ *slowDevice }

func (d blockwise) open(context.Context) (hsm.Device, error) { return d, nil }

func (d blockwise) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	d.places <- struct{}{}
	defer func() { <-d.places }()
	d.uses.Add(1)
	time.Sleep(time.Duration(len(plaintext)/16+2) * d.takes)
	return d.Device.Seal(ctx, slot, plaintext, additional)
}

// A long value among short ones takes a card much longer. That does not make the card late, so no
// other card encrypts the value too.
func TestALongValueIsEncryptedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		devices := equalDevices(3, 30*time.Millisecond)
		f := clustertest.Start(t, len(devices), nodetest.Options{Plug: func(member int) nodetest.Opener { return blockwise{devices[member]}.open }})
		m := f.Members[0]
		f.Create(m, "a", hsm.AES256)
		everywhere(f, "a")
		sizes := []int{16, 16, 16, 16, 16, 16, 16, 16, 1000}
		rounds := func(n int) (uses int) {
			for _, d := range devices {
				d.uses.Store(0)
			}
			for range n {
				for _, size := range sizes {
					if _, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "a", Verb: fsm.Encrypt, Input: make([]byte, size)}); err != nil {
						t.Fatal(err)
					}
				}
				time.Sleep(3 * time.Second) // until every device is idle
			}
			for _, d := range devices {
				uses += int(d.uses.Load())
			}
			return uses
		}
		rounds(3) // until the nodes know how long the values take
		if uses, want := rounds(10), 10*len(sizes); uses != want {
			t.Errorf("the devices began %d encryptions for %d values", uses, want)
		}
	})
}

// inSoftware is a software device whose host is so busy that each use takes long.
type inSoftware struct{ *slowDevice }

func (d inSoftware) open(context.Context) (hsm.Device, error) { return d, nil }

func (d inSoftware) Info(ctx context.Context) (hsm.Info, error) { return d.Device.Info(ctx) }

// A node with a software device passes no use on, however many it has to do.
func TestASoftwareDeviceKeepsItsUses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		devices := equalDevices(3, 5*time.Millisecond)
		f := clustertest.Start(t, len(devices), nodetest.Options{Plug: func(member int) nodetest.Opener { return inSoftware{devices[member]}.open }})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		everywhere(f, "k")
		var callers sync.WaitGroup
		for range 8 {
			callers.Go(func() {
				for range 10 {
					used, err := clustertest.Use(t.Context(), m.Node,
						keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
					if err != nil || used.Node != m.ID() {
						t.Errorf("signed by %v, %v", used.Node, err)
					}
				}
			})
		}
		callers.Wait()
	})
}

// wantGauges compares the gauges of a member's device with a load. The capacity may differ by 5 %.
func wantGauges(t *testing.T, f *clustertest.Fixture, m *nodetest.Member, want api.DeviceLoad) {
	t.Helper()
	all := metricsOf(t, f, m)
	for name, value := range map[string]int{"waiting": want.Waiting, "under_way": want.UnderWay, "at_once": want.AtOnce} {
		if got, ok := all["keycustodian_device_"+name]; !ok || got != float64(value) {
			t.Errorf("%s: the gauge %s is %v, want %d", m.Name, name, got, value)
		}
	}
	if got := all["keycustodian_device_capacity"]; math.Abs(got/want.Capacity-1) > 0.05 {
		t.Errorf("%s: the gauge capacity is %v, want %v", m.Name, got, want.Capacity)
	}
}

// The list of devices and the metrics say of each token how much it has to do, and how much it can do.
func TestTheLoadOfTokensIsShown(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const fast, slow = 20 * time.Millisecond, 100 * time.Millisecond
		f := startSlow(t, newSlowDevice(fast, 1), newSlowDevice(slow, 1), newSlowDevice(slow, 4))
		virtualtime.Sleep(time.Minute) // the keys of the beginning were proven before
		for i, load := range clustertest.DeviceLoads(t, f.Fixture) {
			if load == nil || *load != (api.DeviceLoad{AtOnce: 1}) {
				t.Errorf("device %d has nothing to do: %+v", i, load)
			}
			wantGauges(t, f.Fixture, f.Members[i], api.DeviceLoad{AtOnce: 1, Capacity: -1})
		}
		ctx, cancel := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		defer callers.Wait()
		defer cancel()
		use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256, Here: true}
		for _, m := range f.Members {
			for range 10 {
				callers.Go(func() {
					for ctx.Err() == nil {
						clustertest.Use(ctx, m.Node, use)
					}
				})
			}
		}
		virtualtime.Sleep(time.Minute)
		for i, load := range clustertest.DeviceLoads(t, f.Fixture) {
			can, atOnce := []float64{50, 10, 40}[i], []int{1, 1, 4}[i]
			if load == nil || math.Abs(load.Rate/can-1) > 0.05 || math.Abs(load.Capacity/can-1) > 0.05 ||
				load.AtOnce != atOnce || load.UnderWay != atOnce || load.Waiting != 10-atOnce {
				t.Errorf("device %d does %v a second: %+v", i, can, load)
			}
			wantGauges(t, f.Fixture, f.Members[i], api.DeviceLoad{Waiting: 10 - atOnce, UnderWay: atOnce, AtOnce: atOnce, Capacity: can})
		}
	})
}
