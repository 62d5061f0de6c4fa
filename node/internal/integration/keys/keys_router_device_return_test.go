package keys_test

import (
	"context"
	"crypto"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// cancellable is a slow device whose callers can stop waiting for it, as those of a card in a reader can.
type cancellable struct{ *slowDevice }

func (d cancellable) open(context.Context) (hsm.Device, error) { return d, nil }

func (d cancellable) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	select {
	case d.places <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	d.uses.Add(1)
	done := make(chan struct{})
	time.AfterFunc(d.takes, func() { <-d.places; close(done) })
	select {
	case <-done:
		return d.Device.Sign(ctx, slot, input, options)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// hang lets the device do nothing for a while.
func (d *slowDevice) hang(lasts time.Duration) {
	d.places <- struct{}{}
	time.Sleep(lasts)
	<-d.places
}

const failedSignatures = `keycustodian_device_operations_total{failed="true",operation="sign"}`

// While a device does not answer, the others do all that they can, and hardly anything twice. A second
// after its return it does its part again.
func TestADeviceThatComesBackGetsWork(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	const takes = 30 * time.Millisecond
	hangs := func(lasts time.Duration) func(*clustertest.Fixture, *nodetest.Member, *slowDevice) {
		return func(_ *clustertest.Fixture, _ *nodetest.Member, d *slowDevice) { d.hang(lasts) }
	}
	for what, c := range map[string]struct {
		away        func(*clustertest.Fixture, *nodetest.Member, *slowDevice)
		cancellable bool
		asked       bool // callers ask the node of that device too
		named       bool // a client chooses the nodes, because the key names its clients
		fails       bool // a use in the device is given up
		short       bool // runs with -short too
	}{
		"a card hangs":              {away: hangs(5 * time.Second), cancellable: true, asked: true, short: true},
		"another node's card hangs": {away: hangs(5 * time.Second), cancellable: true},
		"a card hangs for long":     {away: hangs(13 * time.Second), cancellable: true, fails: true},
		"a module hangs":            {away: hangs(5 * time.Second), asked: true},
		"the key names its client":  {away: hangs(5 * time.Second), cancellable: true, named: true},
		"another node is paused": {away: func(f *clustertest.Fixture, m *nodetest.Member, _ *slowDevice) {
			f.Network.Hang(m.Host)
			time.Sleep(5 * time.Second)
			f.Network.HealAll()
		}},
		"another node makes a key": {away: func(f *clustertest.Fixture, m *nodetest.Member, _ *slowDevice) { f.Create(m, "long", hsm.RSA2048) }},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			if testing.Short() && !c.short {
				t.Skip("one of many ways")
			}
			synctest.Test(t, func(t *testing.T) {
				devices := equalDevices(4, takes)
				f := startSlowAs(t, devices, func(d *slowDevice) nodetest.Opener {
					if c.cancellable {
						return cancellable{d}.open
					}
					return d.open
				})
				m := f.Follower()
				device := devices[slices.Index(f.Members, m)]
				asked := slices.DeleteFunc(slices.Clone(f.Members), func(other *nodetest.Member) bool { return other == m && !c.asked })
				sign := func(caller int) error {
					at := asked[caller%len(asked)]
					_, err := clustertest.Use(t.Context(), at.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
					return err
				}
				if c.named {
					remote := f.Client()
					key, err := remote.Key(t.Context(), f.createNamed())
					if err != nil {
						t.Fatal(err)
					}
					sign = func(int) error { _, err := key.Sign(nil, clustertest.Digest[:], crypto.SHA256); return err }
				}
				var done atomic.Int64
				var callers sync.WaitGroup
				ctx, cancel := context.WithCancel(t.Context())
				for i := range 8 {
					callers.Go(func() {
						for ctx.Err() == nil {
							if err := sign(i); err != nil {
								t.Error(err)
								return
							}
							done.Add(1)
						}
					})
				}
				reaches := func(when string, working int, wait func()) {
					t.Helper()
					before, began := done.Load(), time.Now()
					wait()
					share := float64(done.Load()-before) * takes.Seconds() / time.Since(began).Seconds() / float64(working)
					if t.Logf("%s: %.3f of what %d devices can do", when, share, working); share < 0.95 {
						t.Errorf("%s: too few signatures", when)
					}
				}
				virtualtime.Sleep(3 * time.Second) // until the nodes know how fast the devices are
				twice, signed := f.uses()-done.Load(), done.Load()
				reaches("while it is away", 3, func() { c.away(f.Fixture, m, device) })
				before := device.uses.Load()
				virtualtime.Sleep(1200 * time.Millisecond)
				if uses := device.uses.Load() - before; uses < 5 {
					t.Errorf("the device is back, and got %d uses", uses)
				}
				reaches("when it is back", 4, func() { time.Sleep(2 * time.Second) })
				twice, signed = f.uses()-done.Load()-twice, done.Load()-signed
				if t.Logf("%d of %d signatures were made twice", twice, signed); 100*twice >= signed {
					t.Error("too many")
				}
				cancel()
				callers.Wait()
				virtualtime.Sleep(time.Second) // until every device is idle
				if failed := metricsOf(t, f.Fixture, m)[failedSignatures]; (failed > 0) != c.fails {
					t.Errorf("%v signatures count as failed", failed)
				}
			})
		})
	}
}

// A use that its caller cancels is no failure of the device. A use that is not done in time is one.
func TestACancelledUseIsNoFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const takes = 30 * time.Millisecond
		f := startSlowAs(t, equalDevices(1, takes), func(d *slowDevice) nodetest.Opener { return cancellable{d}.open })
		m := f.Members[0]
		failures := func(ctx context.Context) float64 {
			t.Helper()
			if _, err := clustertest.Use(ctx, m.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256,
				Here: true}); err == nil {
				t.Error("it is signed")
			}
			time.Sleep(takes)
			return metricsOf(t, f.Fixture, m)[failedSignatures]
		}
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(takes/2, cancel)
		if failed := failures(ctx); failed != 0 {
			t.Errorf("%v failures after a cancelled use", failed)
		}
		ctx, cancel = context.WithTimeout(t.Context(), takes/2)
		defer cancel()
		if failed := failures(ctx); failed != 1 {
			t.Errorf("%v failures after a use whose time was over", failed)
		}
	})
}
