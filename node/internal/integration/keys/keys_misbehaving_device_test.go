package keys_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/rand"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// lyingDevice reports success and does something else when a test tells it to.
type lyingDevice struct {
	hsm.Device
	lies atomic.Pointer[lies]
}

// lies are the wrong actions of a lyingDevice. Where a field is nil, the device is honest.
type lies struct {
	wraps   func(blob []byte) []byte                      // the result of Wrap
	unwraps func(blob []byte) []byte                      // the blob that Unwrap really loads
	shows   func(blob []byte, object *hsm.Object)         // what Unwrap reports about it
	signs   func(input []byte) ([]byte, error)            // the input that is really signed
	agrees  func(secret *hsm.Secret) (*hsm.Secret, error) // the result of ECDH
}

func newLyingDevice(honest hsm.Device) *lyingDevice {
	d := &lyingDevice{Device: honest}
	d.tell(lies{})
	return d
}

// tell makes the device lie in this way from its next call on.
func (d *lyingDevice) tell(l lies) { d.lies.Store(&l) }

func (d *lyingDevice) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	blob, err := d.Device.Wrap(ctx, slot, kind)
	if wraps := d.lies.Load().wraps; err == nil && wraps != nil {
		blob = wraps(blob)
	}
	return blob, err
}

func (d *lyingDevice) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	lies, asked := d.lies.Load(), blob
	if lies.unwraps != nil {
		blob = lies.unwraps(blob)
	}
	object, err := d.Device.Unwrap(ctx, slot, blob, attributes)
	if err == nil && lies.shows != nil {
		lies.shows(asked, &object)
	}
	return object, err
}

func (d *lyingDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	if signs := d.lies.Load().signs; signs != nil {
		var err error
		if input, err = signs(input); err != nil {
			return nil, err
		}
	}
	return d.Device.Sign(ctx, slot, input, options)
}

func (d *lyingDevice) ECDH(ctx context.Context, slot hsm.Slot, point []byte) (*hsm.Secret, error) {
	secret, err := d.Device.ECDH(ctx, slot, point)
	if agrees := d.lies.Load().agrees; err == nil && agrees != nil {
		return agrees(secret)
	}
	return secret, err
}

// lie replaces a member's device by such a device.
func lie(f *clustertest.Fixture, m *nodetest.Member) *lyingDevice {
	f.T.Helper()
	m.Close()
	device := newLyingDevice(m.Device)
	m.Config.Device.Device = device
	m.Start()
	f.Leader()
	f.AwaitDevice(m)
	return device
}

// startLying starts one member with such a device, with this number of slots.
func startLying(t *testing.T, slots int) (*clustertest.Fixture, *nodetest.Member, *lyingDevice) {
	t.Helper()
	f := clustertest.Start(t, 1, nodetest.Options{Slots: slots})
	m := f.Members[0]
	return f, m, lie(f, m)
}

// If the wrapped form of a new key is that of another key, the new key is not
// acknowledged: the test of the backup shows it.
func TestABackupThatIsNotTheKeyMakesNone(t *testing.T) {
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		t.Run(string(keyType), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, m, device := startLying(t, 0)
				var first []byte
				device.tell(lies{wraps: func(blob []byte) []byte {
					if first == nil {
						first = blob
					}
					return first
				}})
				f.Create(m, "first", keyType)
				if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "second", Type: keyType}); err == nil {
					t.Error("a key was acknowledged although its blob is that of another key")
				}
				if _, ok := m.View().Key("second"); ok {
					t.Error("it is in the state")
				}
				device.tell(lies{})
				f.Create(m, "second", keyType)
			})
		})
	}
}

// A key that was loaded from its blob is used only after it has proven itself, whatever
// the device reports.
func TestALoadedKeyIsProven(t *testing.T) {
	t.Parallel()
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]struct {
		keyType hsm.KeyType
		use     keys.Operation
		lies    func(other []byte, public crypto.PublicKey) lies
		says    string
	}{
		"a key that signs": {hsm.ECDSAP256, keys.Operation{Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256},
			func(other []byte, public crypto.PublicKey) lies {
				return lies{
					unwraps: func([]byte) []byte { return other },
					shows:   func(_ []byte, o *hsm.Object) { o.Public = public },
				}
			}, "not this key"},
		"a key that can only sign": {hsm.Ed25519, keys.Operation{Verb: fsm.Sign, Input: clustertest.Digest[:]},
			func(other []byte, public crypto.PublicKey) lies {
				return lies{
					unwraps: func([]byte) []byte { return other },
					shows:   func(_ []byte, o *hsm.Object) { o.Public = public },
				}
			}, "not this key"},
		"a key that authenticates": {hsm.AES256, keys.Operation{Verb: fsm.MAC, Input: clustertest.Digest[:]},
			func(other []byte, _ crypto.PublicKey) lies {
				return lies{unwraps: func([]byte) []byte { return other }}
			}, "not this key"},
		"a key that agrees": {hsm.ECDSAP256, keys.Operation{Verb: fsm.Derive, Input: peer.PublicKey().Bytes()},
			func([]byte, crypto.PublicKey) lies {
				return lies{agrees: func(*hsm.Secret) (*hsm.Secret, error) { return hsm.NewSecret(make([]byte, 32)), nil }}
			}, "not this key"},
		"another public half": {hsm.ECDSAP256, keys.Operation{Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256},
			func(other []byte, _ crypto.PublicKey) lies {
				return lies{unwraps: func([]byte) []byte { return other }}
			}, "another public key"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, m, device := startLying(t, 2)
				key := f.Create(m, "a", test.keyType)
				f.Create(m, "b", test.keyType)
				row, _ := m.View().Key("b")
				other, _ := m.View().Version(row.ID, 1)
				m.Close()
				for _, object := range f.Objects(m) { // the node must load the key again
					clustertest.Must(t, m.Device.Unwrapped().Delete(t.Context(), object.Slot))
				}
				device.tell(test.lies(other.Material.Blob, key.Public()))
				m.Start()
				test.use.Key = "a"
				if used, err := clustertest.Use(t.Context(), m.Node, test.use); err == nil || !strings.Contains(err.Error(), test.says) {
					t.Errorf("it answered %x, %v, want %q", used.Output, err, test.says)
				}
				device.tell(lies{})
				virtualtime.Sleep(2 * time.Minute)
				if _, err := clustertest.Use(t.Context(), m.Node, test.use); err != nil {
					t.Errorf("by an honest device: %v", err)
				}
			})
		})
	}
}

// If the device does not confirm that its own copy of a key is durable, the key is not
// acknowledged, although it is committed.
func TestACreationWaitsForItsDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSync, Times: -1})
		spec := node.KeySpec{Name: "k", Type: hsm.Ed25519, RequestID: clustertest.RequestID(7)}
		if _, err := m.CreateKey(t.Context(), spec); !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("created: %v", err)
		}
		m.Device.Heal()
		if _, err := m.CreateKey(t.Context(), spec); err != nil {
			t.Errorf("again: %v", err)
		}
	})
}

// A repeated request reports the result of a creation even if the device has gone since:
// an error would mean that there is no key.
func TestACreationIsRepeatedWithoutItsDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSync, Times: -1})
		spec := node.KeySpec{Name: "k", Type: hsm.Ed25519, RequestID: clustertest.RequestID(7)}
		if _, err := m.CreateKey(t.Context(), spec); !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("created: %v", err)
		}
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "info", Err: hsm.ErrGone}})
		f.Eventually("the device is missed", func() bool { return clustertest.ObjectSummary(m.Node).Slots == 0 })
		if _, err := m.CreateKey(t.Context(), spec); err != nil {
			t.Errorf("again: %v", err)
		}
	})
}

// A key that is destroyed while it signs is deleted after the signature.
func TestDestroyWaitsForAUse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		key := f.Create(m, "k", hsm.Ed25519)
		goOn, signed := clustertest.PauseSignAt(t, m, key, hsmtest.OpSign)
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Millisecond); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Minute)
		if n := len(f.Objects(m)); n != 1 {
			t.Errorf("%d objects: it was deleted in the middle of a signature", n)
		}
		close(goOn)
		if err := <-signed; err != nil {
			t.Errorf("the signature that was under way: %v", err)
		}
		f.Eventually("it is deleted", func() bool { return len(f.Objects(m)) == 0 })
	})
}

// A node checks the signature of another node before it returns it. If a use fails at the
// other node, it is not forwarded again: each node is asked once.
func TestAForwardedUseIsCheckedAndGoesNoFurther(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3}})
		var devices []*lyingDevice
		for _, m := range f.Members {
			devices = append(devices, lie(f, m))
		}
		m := f.Members[0]
		key := f.Create(m, "k", hsm.ECDSAP256)
		gone := func(input []byte) ([]byte, error) {
			return nil, &hsm.Error{Op: "sign", Device: "test", Err: hsm.ErrGone}
		}
		devices[0].tell(lies{signs: gone})
		for _, d := range devices[1:] {
			d.tell(lies{signs: func(input []byte) ([]byte, error) { return make([]byte, len(input)), nil }})
		}
		if signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], crypto.SHA256); err == nil {
			t.Errorf("a wrong signature of another node was given out: %x", signature)
		}
		var asked [3]atomic.Int32
		for i, d := range devices {
			d.tell(lies{signs: func(input []byte) ([]byte, error) {
				if bytes.Equal(input, clustertest.Digest[:]) {
					asked[i].Add(1)
				}
				return gone(input)
			}})
		}
		if _, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], crypto.SHA256); !errors.Is(err, hsm.ErrGone) {
			t.Errorf("with no device: %v", err)
		}
		for i := range asked {
			if n := asked[i].Load(); n != 1 {
				t.Errorf("%s was asked %d times", f.Members[i].Name, n)
			}
		}
	})
}
