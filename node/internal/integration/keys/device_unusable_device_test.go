package keys_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node does not log in with the PIN from the manuals, whatever its source, and loses no try.
func TestADefaultPINOpensNoNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		m.Close()
		m.Config.Device.Device = hsm.RefuseDefaultPINs(device)
		m.Config.Device.PIN = source(hsm.DefaultPIN)
		device.out.Store(true)
		before := tries(f, m)
		m.Start()
		for range 2 {
			if err := logIn(t.Context(), m.Node); !errors.Is(err, hsm.ErrDefaultPIN) {
				t.Errorf("from its source: %v", err)
			}
			if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(hsm.DefaultPIN)); !errors.Is(err, hsm.ErrDefaultPIN) {
				t.Errorf("by hand: %v", err)
			}
		}
		if left := tries(f, m); left != before {
			t.Errorf("%d tries are gone", before-left)
		}
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Errorf("another PIN: %v", err)
		}
	})
}

// unenrolled is a device that was not enrolled: it is unknown which keys it can restore.
type unenrolled struct{ hsm.Device }

func (u unenrolled) Capabilities() hsm.Capabilities {
	c := u.Device.Capabilities()
	c.Types = nil
	return c
}

func (u unenrolled) Generate(context.Context, hsm.Slot, hsm.KeyType, hsm.Attributes) (hsm.Object, error) {
	return hsm.Object{}, errors.New("the device was asked for a key")
}

// poorToken is a token that cannot wrap, like a SmartCard-HSM through OpenSC, and that
// has keys of somebody else.
type poorToken struct{ hsm.Device }

func (p poorToken) Capabilities() hsm.Capabilities { return hsm.Capabilities{} }

func (p poorToken) Info(ctx context.Context) (hsm.Info, error) {
	info, err := p.Device.Info(ctx)
	info.State = hsm.NoBackup
	return info, err
}

func (p poorToken) Initialise(context.Context, hsm.InitOptions) error {
	return errors.New("the device was asked to wipe itself")
}

// It does not help to enrol or wipe a device that cannot wrap, so nobody is told to do so.
func TestADeviceThatWrapsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		says := func(what, said string) {
			t.Helper()
			if !strings.Contains(said, "device wraps no keys") || !strings.Contains(said, "which-tokens-work") || strings.Contains(said, "enroll") ||
				strings.Contains(said, "wipe") {
				t.Errorf("%s: %s", what, said)
			}
		}
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Close()
		m.NewDevice()
		m.Config.Device.Device = poorToken{m.Device}
		log := &clustertest.LockedBuffer{}
		m.Config.Logger = slog.New(slog.NewTextHandler(log, nil))
		m.Start()
		f.Leader()
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
		says("a new key", fmt.Sprint(err))
		_, err = clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID()})
		says("a provision", fmt.Sprint(err))
		says("the log", string(log.Bytes()))
		says("a wipe", clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Post(m, "/v1/device/wipe",
			clustertest.WipeRequest(t, f.Operators[0], m)).APIError().Message)
		f.Eventually("the cluster knows the device", func() bool {
			row, _ := m.View().Member(m.ID())
			return row.Device.State == string(hsm.NoBackup)
		})
		warnings := clustertest.StatusOnSocket(t.Context(), m.Node).Warnings
		at := slices.IndexFunc(warnings, func(w string) bool { return strings.HasPrefix(w, m.Name+": its device") })
		if at < 0 {
			t.Fatalf("status does not report it: %q", warnings)
		}
		says("status", warnings[at])
	})
}

// This is reported even before there is a DKEK, when the device looks like one that waits for it.
func TestADeviceThatWrapsNothingBeforeTheDKEK(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.Members[0]
		m.Close()
		m.Config.Device.Device = poorToken{m.Device}
		m.Start()
		c.Eventually("the cluster knows the device", func() bool {
			row, ok := c.Leader().View().Member(m.ID())
			return ok && row.Device != nil && row.Device.State == string(hsm.NoBackup)
		})
		warnings := strings.Join(clustertest.StatusOnSocket(t.Context(), m.Node).Warnings, "\n")
		details := clustertest.Decode[api.DeviceDetails](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(m, "/v1/device"))
		_, err := m.OpenCreate(t.Context(), node.CeremonyOptions{})
		for what, said := range map[string]string{"status": warnings, "device info": details.Why, "dkek create": fmt.Sprint(err)} {
			if !strings.Contains(said, "device wraps no keys") {
				t.Errorf("%s: %s", what, said)
			}
		}
		if way := "replaced with one that can wrap keys"; !strings.Contains(warnings, way) || !strings.Contains(err.Error(), way) {
			t.Errorf("the way out is not in %s\nor %v", warnings, err)
		}
	})
}

func TestNoKeyBeforeTheEnrolment(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Close()
		m.Config.Device.Device = unenrolled{m.Device}
		m.Start()
		f.Leader()
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
		if err == nil || !strings.Contains(clustertest.WithHint(err), "nodectl device enroll") {
			t.Errorf("got %v", err)
		}
		// It is not filled either, because it could not restore any key.
		m.Close()
		m.NewDevice()
		m.Config.Device.Device = unenrolled{m.Device}
		m.Start()
		f.Leader()
		_, err = clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID()})
		if err == nil || !strings.Contains(clustertest.WithHint(err), "nodectl device enroll") {
			t.Errorf("a provision: %v", err)
		}
	})
}
