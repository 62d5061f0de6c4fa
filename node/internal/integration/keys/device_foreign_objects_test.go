package keys_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// sharedToken is a PKCS#11 token on which other programs have objects, in any state of the token. They
// are lost when it is initialised.
type sharedToken struct {
	*emulatedToken
	mu     sync.Mutex
	theirs []hsm.Object
}

func (k *sharedToken) have(objects ...hsm.Object) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.theirs = objects
}

func (k *sharedToken) holds() []hsm.Object {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.Clone(k.theirs)
}

func (k *sharedToken) List(ctx context.Context) ([]hsm.Object, error) {
	objects, err := k.emulatedToken.List(ctx)
	theirs := k.holds()
	if errors.Is(err, hsm.ErrNotInitialised) && len(theirs) > 0 {
		err = nil
	}
	if err != nil {
		return nil, err
	}
	return append(objects, theirs...), nil
}

func (k *sharedToken) Delete(ctx context.Context, slot hsm.Slot) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if at := slices.IndexFunc(k.theirs, func(o hsm.Object) bool { return o.Slot == slot }); at >= 0 {
		k.theirs = slices.Delete(k.theirs, at, at+1)
		return nil
	}
	return k.emulatedToken.Delete(ctx, slot)
}

func (k *sharedToken) Initialise(ctx context.Context, o hsm.InitOptions) error {
	k.have()
	return k.emulatedToken.Initialise(ctx, o)
}

// theirCertificate is of a type that hsm has no name for.
var theirCertificate = hsm.Object{Slot: 1 << 20, Type: "certificate", Attributes: hsm.Attributes{Label: "theirs"}}

// plugShared gives a member a token of its own, in which nothing is yet.
func plugShared(t *testing.T, c *nodetest.Cluster, m *nodetest.Member) *sharedToken {
	t.Helper()
	token := &sharedToken{emulatedToken: newToken(t)}
	m.Close()
	m.Config.Device = hsm.Token{Device: token, PIN: source(clustertest.CustomPIN), SOPIN: source(clustertest.CustomSOPIN)}
	m.Start()
	c.Leader()
	return token
}

// What other programs keep in a device is not deleted, whatever it is, and whatever the state of the
// device. A ceremony that would have to delete it is not opened.
func TestObjectsOfOthersStayInEveryState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Follower()
		token := plugShared(t, c, m)
		replace := func() (*node.CeremonyInfo, error) {
			return clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID(), Expires: 10 * time.Minute})
		}
		initialise := func() error {
			return token.Initialise(t.Context(), hsm.InitOptions{PIN: clustertest.SecretOf(clustertest.CustomPIN),
				SOPIN: clustertest.SecretOf(clustertest.CustomSOPIN), Shares: 1})
		}
		for _, state := range []struct {
			is    hsm.State
			reach func() error
		}{
			{hsm.Blank, func() error { return nil }},
			{hsm.SharesMissing, initialise},
			{hsm.Ready, func() error {
				opened, err := replace()
				if err == nil {
					c.Approve(opened.ID, 1)
					c.Done(opened.ID)
				}
				return err
			}},
		} {
			if err := state.reach(); err != nil {
				t.Fatal(err)
			}
			if info, err := token.Info(t.Context()); err != nil || info.State != state.is {
				t.Fatalf("the device is %s, not %s (%v)", info.State, state.is, err)
			}
			token.have(theirCertificate)
			if state.is != hsm.Ready {
				var refused *fsm.Error
				if _, err := replace(); !errors.As(err, &refused) || refused.Code != fsm.WrongState || !strings.Contains(err.Error(), `certificate "theirs"`) ||
					!strings.Contains(err.Error(), "initialised=yes") {
					t.Errorf("%s: a ceremony is opened: %v", state.is, err)
				}
			}
			info, err := token.Info(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			order := clustertest.DeviceStatement(t, m, fsm.ActWipe)
			order.DeviceKind, order.DeviceSerial = info.Kind, info.Serial
			wipe := b.Post(c.Leader(), "/v1/device/wipe",
				api.WipeRequest{Node: m.Name, Serial: info.Serial, OperatorWord: clustertest.SignStatement(t, c.Operators[0], order)})
			if state.is != hsm.Blank && !strings.Contains(wipe.APIError().Message, "certificate") {
				t.Errorf("%s: the answer to a wipe is %d %s", state.is, wipe.Status, wipe.Body)
			}
			if len(token.holds()) != 1 {
				t.Errorf("%s: their object is gone", state.is)
			}
			c.Eventually("it is listed", func() bool {
				aside := clustertest.Decode[api.DeviceDetails](t, b.Get(c.Leader(), "/v1/device?node="+m.Name)).Aside
				return len(aside) == 1 && aside[0].Type == "certificate" && aside[0].Label == "theirs"
			})
			if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), theirCertificate.Slot, "adopted"); err == nil {
				t.Errorf("%s: a certificate is a key", state.is)
			}
			if err := clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), theirCertificate.Slot); err != nil ||
				len(token.holds()) != 0 {
				t.Errorf("%s: an operator cannot delete it: %v", state.is, err)
			}
		}
	})
}

// An object that came after a ceremony was opened ends it, before any share is asked for.
func TestAnObjectOfOthersThatCameLater(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		token := plugShared(t, c, m)
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: m.ID()})
		token.have(theirCertificate)
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "initialised=yes") || len(row.Releases) != 0 ||
			len(token.holds()) != 1 {
			t.Errorf("it ended as %s after %d releases: %s", row.Outcome, len(row.Releases), row.Detail)
		}
	})
}

// A scratch token is erased for every proof, but not if another program uses it too.
func TestObjectsOfOthersInAScratchToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		token := &sharedToken{emulatedToken: newToken(t)}
		c, m := clustertest.StartScratch(t, 2, func(context.Context) (hsm.Token, error) {
			return hsm.Token{Device: token, PIN: source(clustertest.CustomPIN), SOPIN: source(clustertest.CustomSOPIN)}, nil
		})
		plugShared(t, c, m) // a host of a card would not prove shares in a token
		if err := token.Initialise(t.Context(), hsm.InitOptions{Label: node.ScratchLabel, PIN: clustertest.SecretOf(clustertest.CustomPIN),
			SOPIN: clustertest.SecretOf(clustertest.CustomSOPIN), Shares: 1}); err != nil {
			t.Fatal(err)
		}
		token.have(theirCertificate)
		if id, err := clustertest.OpenDrillAt(c, m); err == nil {
			t.Errorf("a drill is opened: %s", id)
		}
		if len(token.holds()) != 1 {
			t.Error("their object is gone")
		}
		token.have()
		if _, err := clustertest.OpenDrillAt(c, m); err != nil {
			t.Errorf("without their object: %v", err)
		}
	})
}
