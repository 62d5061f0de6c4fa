package keys_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// emulatedToken behaves for the cluster like a PKCS#11 token: it has its own kind of blob
// only, and its host puts the DKEK together.
type emulatedToken struct {
	hsm.Device
	t testing.TB
}

func (k *emulatedToken) Info(ctx context.Context) (hsm.Info, error) {
	info, err := k.Device.Info(ctx)
	info.Kind = "pkcs11"
	return info, err
}

func (k *emulatedToken) Capabilities() hsm.Capabilities {
	c := k.Device.Capabilities()
	c.BlobKinds, c.Combines = []string{hsm.BlobPKCS11}, false
	return c
}

func (k *emulatedToken) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	if kind != "" && kind != hsm.BlobPKCS11 {
		return nil, &hsm.Error{Op: "wrap", Device: "token", Err: hsm.ErrUnsupported}
	}
	return k.Device.Wrap(ctx, slot, hsm.BlobPKCS11)
}

func (k *emulatedToken) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	if !keyblob.IsTokenBlob(blob) {
		k.t.Error("a token received a blob that it cannot read")
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Device: "token", Err: hsm.ErrUnsupported}
	}
	return k.Device.Unwrap(ctx, slot, blob, attributes)
}

// Close does nothing: the token stays plugged in.
func (k *emulatedToken) Close() error { return nil }

func newToken(t testing.TB) *emulatedToken {
	return &emulatedToken{Device: soft.NewMemory(soft.Options{}), t: t}
}

func (k *emulatedToken) open(context.Context) (hsm.Device, error) { return k, nil }

// withTokens gives these members a token.
func withTokens(t testing.TB, members ...int) nodetest.Options {
	return nodetest.Options{Plug: func(member int) nodetest.Opener {
		if !slices.Contains(members, member) {
			return nil
		}
		return newToken(t).open
	}}
}

func (f *mixedFixture) kindOf(name string) string {
	f.T.Helper()
	view := f.Leader().View()
	key, ok := view.Key(name)
	if !ok {
		f.T.Fatalf("there is no key %s", name)
	}
	version, _ := view.Version(key.ID, key.Newest)
	return version.Material.BlobKind
}

// Cards and tokens cannot read each other's blobs. A software device reads both. It wraps
// a new key for the more frequent kind, and for cards if both are equally frequent. Each
// device receives only blobs that it reads, and every key can be used at every node.
func TestAKeyLivesWithCardsOrWithTokens(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 4, withTokens(t, 1, 2), 0)
		card, token, soft := f.Members[0], f.Members[1], f.Members[3]
		unwraps := f.cards[card].counts(insUnwrap)
		f.Create(soft, "of-soft", hsm.ECDSAP256)
		info, err := soft.Client().KeyShow(t.Context(), api.KeyQuery{Key: "of-soft"})
		if homes := []string{token.Name, f.Members[2].Name, soft.Name}; err != nil || !slices.Equal(info.Versions[0].Homes, homes) {
			t.Errorf("it can live at %v, not %v (%v)", info.Versions[0].Homes, homes, err)
		}
		f.Create(token, "of-token", hsm.AES256)
		if unwraps.Load() != 0 {
			t.Error("the card received a token's blob")
		}
		f.Create(card, "of-card", hsm.ECDSAP256)
		for name, want := range map[string]string{"of-soft": hsm.BlobPKCS11, "of-token": hsm.BlobPKCS11, "of-card": hsm.BlobSmartCardHSM} {
			if got := f.kindOf(name); got != want {
				t.Errorf("%s is wrapped as %s, not %s", name, got, want)
			}
		}
		for m, unable := range map[*nodetest.Member]int{card: 2, token: 1, f.Members[2]: 1, soft: 0} {
			f.Eventually(m.Name+" has what it can hold", func() bool {
				p := m.RestoreProgress()
				return p.Total == 3 && p.Unable == unable && p.Done == 3-unable && p.Failed == 0
			})
		}
		f.signsHere(soft, "of-card")
		for _, m := range []*nodetest.Member{card, token} {
			for _, name := range []string{"of-soft", "of-card"} {
				if by, err := f.signedBy(m, name); err != nil || by == card && name == "of-soft" || by == token && name == "of-card" {
					t.Errorf("%s at %s: signed by %v, %v", name, m.Name, by, err)
				}
			}
		}

		// A token dies, and another one gets its keys. Then a software device replaces
		// the second token, so there are as many cards as tokens.
		f.replaces(token, func(m *nodetest.Member) { m.Plug(newToken(t).open) })
		f.replaces(f.Members[2], (*nodetest.Member).NewDevice)
		f.Create(soft, "later", hsm.ECDSAP256)
		if got := f.kindOf("later"); got != hsm.BlobSmartCardHSM {
			t.Errorf("one card and one token: wrapped as %s", got)
		}
	})
}

// Only devices that can hold the key count as copies. The refusal names the devices that
// cannot, and those that could make the key. A further version is refused in the same way.
func TestCopiesThatNoDeviceCouldHold(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 4, withTokens(t, 1, 2), 0)
		card, token, soft := f.Members[0], f.Members[1], f.Members[3]
		refused := func(what string, err error, words ...string) {
			t.Helper()
			if !errors.Is(err, fsm.WrongState) {
				t.Errorf("%s: %v", what, err)
				return
			}
			for _, word := range words {
				if !strings.Contains(hints.Explain(err), word) {
					t.Errorf("%s: %s, want %q in the error", what, hints.Explain(err), word)
				}
			}
		}
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, Copies: 3}
		_, err := card.CreateKey(t.Context(), spec)
		refused("three copies of a card's key", err, "can be loaded by 2 devices: of node-0, node-3", `not of node-1 (unwraps only ["pkcs11"]), node-2`,
			"create the key on node-1 or node-2 or node-3")
		if objects, err := card.Device.List(t.Context()); err != nil || len(objects) != 0 {
			t.Errorf("%d objects in the card after a refusal (%v)", len(objects), err)
		}
		if _, err := soft.CreateKey(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
		key, _ := soft.View().Key("k")
		if held := soft.View().Coverage(key.ID, 1); len(held) < 3 || slices.Contains(held, card.ID()) {
			t.Errorf("acknowledged with %d devices", len(held))
		}
		f.Eventually("the card's node knows the key", func() bool { _, ok := card.View().Key("k"); return ok })
		_, err = card.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		refused("a further version by the card", err, "3 copies are required")
		if _, err := token.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Errorf("a further version by a token: %v", err)
		}
		spec.Name, spec.Copies = "four", 4
		_, err = soft.CreateKey(t.Context(), spec)
		refused("four copies", err, "node-0 (unwraps only", "require fewer copies")
	})
}

// If a device does not support a type, the error names devices that do. The device is the
// reason, not the request: so a client tries the next node.
func TestATypeThatADeviceDoesNotMake(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 4, withTokens(t, 1, 2), 0)
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		refused := operator.Post(f.Members[0], "/v1/keys", api.KeyCreateRequest{Name: "k", Type: "ed25519"})
		clustertest.WantCode(t, refused, api.CodeUnsupported)
		if said := refused.APIError(); !strings.Contains(said.Message, "create the key on a node whose device supports it: node-1, node-2, node-3") {
			t.Errorf("%+v", said)
		}
		if _, err := f.Members[3].CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.Ed25519}); err != nil {
			t.Error(err)
		}
	})
}

// A wrapped key can be imported at a node whose device reads it. It is wrapped again
// there, for the more frequent kind of device. A token's blob is accepted like a card's,
// because backups have such blobs.
func TestImportOfEitherKind(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 4, withTokens(t, 1, 2), 3)
		soft, token, card := f.Members[0], f.Members[1], f.Members[3]
		device, slot := f.SpareSlot()
		for kind, test := range map[string]struct {
			not  *nodetest.Member
			able string
		}{
			hsm.BlobSmartCardHSM: {token, "node-0, node-3"}, hsm.BlobPKCS11: {card, "node-0, node-1, node-2"},
		} {
			if _, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{}); err != nil {
				t.Fatal(err)
			}
			blob, err := device.Wrap(t.Context(), slot, kind)
			if err == nil {
				err = device.Delete(t.Context(), slot)
			}
			if err != nil {
				t.Fatal(err)
			}
			spec := clustertest.ImportSpec(kind, blob)
			spec.Type = string(hsm.ECDSAP256)
			if _, err := test.not.Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.BadRequest) ||
				!strings.Contains(err.Error(), "whose device supports it: "+test.able) {
				t.Errorf("%s at %s: %v", kind, test.not.Name, err)
			}
			if _, err := soft.Client().ImportKey(t.Context(), spec); err != nil {
				t.Errorf("%s: %v", kind, err)
			} else if got := f.kindOf(kind); got != hsm.BlobPKCS11 {
				t.Errorf("%s is wrapped as %s", kind, got)
			}
		}
	})
}

// Status counts the versions that only one device can hold. Two members that name the
// same token count as one device.
func TestStatusCountsKeysWithoutASecondHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, withTokens(t, 1, 2), 0)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		oneHome := func(want int) {
			t.Helper()
			st := clustertest.Decode[api.Status](t, b.Get(f.Leader(), "/v1/status"))
			warned := slices.ContainsFunc(st.Warnings, func(w string) bool { return strings.Contains(w, " no second compatible device") })
			if st.Keys.OneHome != want || warned != (want > 0) {
				t.Errorf("%d of %d versions have one home, want %d; warned: %v", st.Keys.OneHome, st.Keys.Versions, want, warned)
			}
		}
		f.Create(f.Members[1], "of-token", hsm.AES256)
		oneHome(0)
		f.Create(f.Members[0], "of-card", hsm.ECDSAP256)
		oneHome(1)
		names(f.Cluster, f.Members[1], "P1")
		names(f.Cluster, f.Members[2], "P1")
		oneHome(2)
	})
}
