package keys_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// guessable is a device that is known to make weak AES keys as soon as known is set, as an older
// build did not know it.
type guessable struct {
	hsm.Device
	known *atomic.Bool
}

func (guessable) Close() error { return nil }

func (d guessable) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	if d.known.Load() {
		c.HeldOnly = []hsm.KeyType{hsm.AES128, hsm.AES192, hsm.AES256}
	}
	return c
}

// Keys that a device should never have made are found, also those that are older than this
// knowledge, and the warnings end only with the keys: not with the device.
func TestWeakKeysMustBeReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		known, device := new(atomic.Bool), soft.NewMemory(soft.Options{})
		f := clustertest.Start(t, 3, nodetest.Options{Plug: func(i int) nodetest.Opener {
			if i != 0 {
				return nil
			}
			return func(context.Context) (hsm.Device, error) { return guessable{device, known}, nil }
		}})
		m, other := f.Members[0], f.Members[1]
		f.Create(m, "weak", hsm.AES256)
		f.Create(m, "pair", hsm.ECDSAP256)
		f.Create(other, "good", hsm.AES256)
		known.Store(true)
		f.RestartReady(m)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		warned := func() (texts []string) {
			status := clustertest.Decode[api.Status](t, b.Get(other, "/v1/status"))
			for i, topic := range status.Topics {
				if topic == api.TopicWeakKeys {
					texts = append(texts, status.Warnings[i])
				}
			}
			if (len(texts) > 0) != (status.Keys.Weak > 0) {
				t.Errorf("%d weak keys, and warnings %q", status.Keys.Weak, texts)
			}
			return texts
		}
		f.Eventually("the status warns", func() bool { return len(warned()) == 1 })
		if text := warned()[0]; !strings.Contains(text, "1 key version can be guessed: weak@1. ") || !strings.Contains(text, "nodectl key rotate NAME") {
			t.Errorf("%s", text)
		}
		for name, want := range map[string]bool{"weak": true, "pair": false, "good": false} {
			key := clustertest.Decode[api.Key](t, b.Get(other, "/v1/key?key="+name))
			if why := key.Versions[0].Weak; strings.Contains(why, "can be guessed") != want {
				t.Errorf("%s is weak for %q", name, why)
			}
		}

		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "again", Type: hsm.AES256}); !errors.Is(err, hsm.ErrUnsupported) {
			t.Errorf("another weak key is made: %v", err)
		}
		file, _ := f.KeyOfExistingCard(hsm.AES128)
		if _, err := m.Client().ImportKey(t.Context(), clustertest.ImportSpec("elsewhere", file)); err != nil {
			t.Errorf("a key from elsewhere is refused: %v", err)
		}

		m.Close()
		m.NewDevice()
		m.Start()
		f.Provision(m)
		if len(warned()) != 1 {
			t.Error("the mark is gone with the device")
		}
		if _, err := other.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "weak"}); err != nil {
			t.Fatal(err)
		}
		if _, err := other.Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "weak@1"}); err != nil {
			t.Fatal(err)
		}
		if texts := warned(); len(texts) != 0 {
			t.Errorf("the weak version is being deleted: %q", texts)
		}
	})
}

// A card's firmware may be updated before a dead member is removed, and the keys could then no longer be identified.
func TestWeakKeysAreMarkedInOldData(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		known, device, options := new(atomic.Bool), soft.NewMemory(soft.Options{}), heldAt(4)
		options.Plug = func(int) nodetest.Opener {
			return func(context.Context) (hsm.Device, error) { return guessable{device, known}, nil }
		}
		f := clustertest.Start(t, 1, options)
		m := f.Members[0]
		f.Create(m, "weak", hsm.AES256)
		known.Store(true)
		f.RestartReady(m)
		f.Eventually("the key is marked", func() bool {
			key, _ := m.View().Key("weak")
			version, _ := m.View().Version(key.ID, 1)
			return version.Weak != ""
		})
	})
}
