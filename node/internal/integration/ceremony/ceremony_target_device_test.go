package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// swapped is a device that turns into another one at some point. The other one has a
// different serial, or the same serial and a different certificate.
type swapped struct {
	hsm.Device
	certified, now atomic.Bool
}

func (s *swapped) Info(ctx context.Context) (hsm.Info, error) {
	info, err := s.Device.Info(ctx)
	if s.certified.Load() {
		info.Certificate = []byte("approved")
	}
	switch {
	case !s.now.Load():
	case s.certified.Load():
		info.Certificate = []byte("another")
	default:
		info.Serial = "another"
	}
	return info, err
}

// startSwapped starts a cluster without a DKEK, in which the device of one member can be swapped.
func startSwapped(t *testing.T) (*nodetest.Cluster, *nodetest.Member, *swapped) {
	c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
	m := c.Follower()
	m.Close()
	device := &swapped{Device: m.Config.Device.Device}
	m.Config.Device.Device = device
	m.Start()
	return c, m, device
}

// gathered counts the shares that were released to a member for its device, without those
// that it received as a holder.
func gathered(row *fsm.Ceremony, m *nodetest.Member) (count int) {
	for _, r := range row.Releases {
		if r.Recipient == m.ID() && r.Purpose == fsm.ReleaseGather {
			count++
		}
	}
	return count
}

// If the device is not the one that the operators approved, it is not filled.
func TestAnotherDeviceThanApprovedIsNotFilled(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		m.Crash()
		m.NewDevice()
		device := &swapped{Device: m.Config.Device.Device}
		m.Config.Device.Device = device
		m.Start()
		opened, err := clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		device.now.Store(true)
		c.Approve(opened.ID, 1)
		if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeFailed || len(row.Releases) != 0 ||
			!strings.Contains(row.Detail, " of "+m.Name+", and the one here is soft another: ") ||
			!strings.Contains(row.Detail, "nodectl device replace --node "+m.Name) {
			t.Errorf("%s after %d releases: %s", row.Outcome, len(row.Releases), row.Detail)
		}
	})
}

// The same holds for a create: then no dealer gives a share to anybody.
func TestACreateFillsNoOtherDevice(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, test := range map[string]struct {
		certified bool
		here      string
	}{
		"another serial":      {false, "soft another"},
		"another certificate": {true, "another certificate"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, m, device := startSwapped(t)
				device.certified.Store(test.certified)
				opened, err := c.Leader().OpenCreate(t.Context(), node.CeremonyOptions{})
				if err != nil {
					t.Fatal(err)
				}
				device.now.Store(true)
				c.Approve(opened.ID, 1)
				row := clustertest.AwaitEnd(c, opened.ID)
				if row.Outcome != fsm.OutcomeFailed || len(row.Releases) != 0 {
					t.Errorf("%s after %d releases", row.Outcome, len(row.Releases))
				}
				for _, part := range []string{"the device soft ", " of " + m.Name, test.here, "nodectl dkek create"} {
					if !strings.Contains(row.Detail, part) {
						t.Errorf("%q is not in: %s", part, row.Detail)
					}
				}
			})
		})
	}
}

// If a device is swapped during a create, it receives no shares after that.
func TestACreateFillsNoDeviceSwappedMeanwhile(t *testing.T) {
	t.Parallel()
	for point, shares := range map[string]bool{"acknowledged": false, "gathered": true} {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, m, device := startSwapped(t)
				clustertest.OnFailpoint(m.Node, func(_ context.Context, at string) error {
					device.now.Store(device.now.Load() || at == point)
					return nil
				})
				opened, err := c.Leader().OpenCreate(t.Context(), node.CeremonyOptions{})
				if err != nil {
					t.Fatal(err)
				}
				c.Approve(opened.ID, 1)
				row := clustertest.AwaitEnd(c, opened.ID)
				if row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "soft another") || (gathered(row, m) > 0) != shares {
					t.Errorf("%s after %d shares for its device: %s", row.Outcome, gathered(row, m), row.Detail)
				}
				if info, err := m.Device.Unwrapped().Info(t.Context()); err != nil || info.State != hsm.Blank {
					t.Errorf("it was initialised: %s, %v", info.State, err)
				}
			})
		})
	}
}

// renewing is a device that makes a new certificate at each initialisation.
type renewing struct {
	hsm.Device
	number atomic.Int32
}

func (r *renewing) Initialise(ctx context.Context, o hsm.InitOptions) error {
	r.number.Add(1)
	return r.Device.Initialise(ctx, o)
}

func (r *renewing) Info(ctx context.Context) (hsm.Info, error) {
	info, err := r.Device.Info(ctx)
	info.Certificate = fmt.Appendf(nil, "certificate %d", r.number.Load())
	return info, err
}

// A device that has to be initialised again still counts as the approved one.
func TestADeviceMayRenewItsCertificate(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		m := c.Follower()
		m.Close()
		device := &renewing{Device: m.Config.Device.Device}
		m.Config.Device.Device = device
		m.Start()
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpImportShare})
		c.CreateDKEK()
		if n := device.number.Load(); n != 2 {
			t.Errorf("it was initialised %d times, want 2", n)
		}
	})
}

// A device that was not initialised has no reason to have a new certificate. If the
// initialisation failed because a PIN was missing, it may be another device.
func TestACertificateChangesByInitialisingOnly(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c, m, device := startSwapped(t)
		m.Close()
		soPIN := &given{}
		soPIN.set(nodetest.SOPIN)
		m.Config.Device.SOPIN = soPIN.fetch
		m.Start()
		device.certified.Store(true)
		clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
			if point == "gathered" {
				soPIN.text.Store(nil)
			}
			return nil
		})
		opened, err := c.Leader().OpenCreate(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Eventually("it is not initialised", func() bool {
			info, err := m.Ceremony(t.Context(), opened.ID)
			return err == nil && strings.Contains(info.Trouble, "initialise device")
		})
		device.now.Store(true)
		clustertest.OnFailpoint(m.Node, func(context.Context, string) error { return nil })
		soPIN.set(nodetest.SOPIN)
		if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "another certificate") {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
	})
}

// given is a source of PINs that a test can change. nil means that the source has none.
type given struct{ text atomic.Pointer[string] }

func (g *given) fetch(context.Context) (*hsm.Secret, error) {
	if text := g.text.Load(); text != nil {
		return clustertest.SecretOf(*text), nil
	}
	return nil, fmt.Errorf("PIN: %w", &fs.PathError{Op: "open", Path: clustertest.MisplacedPIN, Err: syscall.ENOENT})
}

func (g *given) set(text string) { g.text.Store(&text) }

// unfitPINs are problems with the PINs of a device that is to be filled, and what people
// are told about them.
var unfitPINs = map[string]struct {
	spoil func(pin, soPIN *given)
	says  []string
}{
	"no SO-PIN": {func(_, so *given) { so.text.Store(nil) },
		[]string{"SO-PIN", "cannot be read: no such file", "nodectl device enter so-pin"}},
	"a SO-PIN of another form":   {func(_, so *given) { so.set("12345678x") }, []string{"SO-PIN", "16 hexadecimal digits", "nodectl device enter so-pin"}},
	"the SO-PIN of the manuals":  {func(_, so *given) { so.set(hsm.DefaultSOPIN) }, []string{"SO-PIN", "manuals", "nodectl device pin change --so"}},
	"a SO-PIN that was rejected": {func(_, so *given) { so.set("5555555555555555") }, []string{"SO-PIN", "rejected", "nodectl device enter so-pin"}},
	"no PIN":                     {func(pin, _ *given) { pin.text.Store(nil) }, []string{"new PIN", "cannot be read: no such file", "pin-source"}},
	"a PIN of another form":      {func(pin, _ *given) { pin.set("12345") }, []string{"new PIN", "6 to 15 characters", "pin-source"}},
	"the PIN of the manuals":     {func(pin, _ *given) { pin.set(hsm.DefaultPIN) }, []string{"new PIN", "manuals", "pin-source"}},
}

// startGiven starts a cluster in which one member has a device that was used elsewhere:
// it has PINs, it has rejected an SO-PIN, and it does not have this cluster's DKEK.
func startGiven(t *testing.T, blank bool) (c *nodetest.Cluster, m *nodetest.Member, pin, soPIN *given) {
	t.Helper()
	c = nodetest.StartWith(t, 3, nodetest.Options{Blank: blank})
	m, pin, soPIN = c.Follower(), &given{}, &given{}
	pin.set(clustertest.CustomPIN)
	soPIN.set(clustertest.CustomSOPIN)
	m.Close()
	m.NewDevice()
	if err := m.Device.Initialise(t.Context(),
		hsm.InitOptions{PIN: clustertest.SecretOf(clustertest.CustomPIN), SOPIN: clustertest.SecretOf(clustertest.CustomSOPIN),
			Shares: 1}); err != nil {
		t.Fatal(err)
	}
	m.Config.Device = hsm.Token{Device: hsm.RefuseDefaultPINs(m.Device), PIN: pin.fetch, SOPIN: soPIN.fetch}
	m.Start()
	var wrong *hsm.PINError
	if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf("5555555555555555"), nil); !errors.As(err, &wrong) {
		t.Fatal(err)
	}
	return c, m, pin, soPIN
}

// soTries returns how many wrong SO-PINs the device still accepts.
func soTries(t *testing.T, m *nodetest.Member) int {
	t.Helper()
	left, err := m.Device.Unwrapped().Tries(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return left.SO
}

// A device that could not be initialised is refused when its node is asked for its entry,
// and again before the first share is requested. Its SO-PIN is not sent for these checks.
func TestNoShareForADeviceWithoutItsPINs(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for kind, open := range map[string]func(*nodetest.Cluster, *nodetest.Member) (*node.CeremonyInfo, error){
		"create": func(c *nodetest.Cluster, _ *nodetest.Member) (*node.CeremonyInfo, error) {
			return c.Leader().OpenCreate(c.T.Context(), node.CeremonyOptions{})
		},
		"replace": func(c *nodetest.Cluster, m *nodetest.Member) (*node.CeremonyInfo, error) {
			return clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(c.T.Context(), node.CeremonyOptions{Node: m.ID()})
		},
	} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, m, pin, soPIN := startGiven(t, kind == "create")
				tries := soTries(t, m)
				for what, unfit := range unfitPINs {
					tells := func(when, text string) {
						for _, part := range append(unfit.says, "the device soft ", " of "+m.Name) {
							if !strings.Contains(text, part) {
								t.Errorf("%s, %s: %q is not in: %s", what, when, part, text)
							}
						}
						if strings.Contains(text, clustertest.MisplacedPIN) {
							t.Errorf("%s, %s: what the source names is told: %s", what, when, text)
						}
					}
					unfit.spoil(pin, soPIN)
					if _, err := open(c, m); err == nil {
						t.Errorf("%s: its entry was given", what)
					} else {
						tells("at its entry", err.Error())
					}
					pin.set(clustertest.CustomPIN)
					soPIN.set(clustertest.CustomSOPIN)
					opened, err := open(c, m)
					if err != nil {
						t.Fatalf("%s: after that was corrected: %v", what, err)
					}
					unfit.spoil(pin, soPIN)
					c.Approve(opened.ID, 1)
					row := clustertest.AwaitEnd(c, opened.ID)
					if row.Outcome != fsm.OutcomeFailed || len(row.Releases) != 0 {
						t.Errorf("%s: %s after %d releases", what, row.Outcome, len(row.Releases))
					}
					tells("before a share is asked for", row.Detail)
					pin.set(clustertest.CustomPIN)
					soPIN.set(clustertest.CustomSOPIN)
				}
				if left := soTries(t, m); left != tries {
					t.Errorf("%d tries of the SO-PIN are gone", tries-left)
				}
				opened, err := open(c, m)
				if err != nil {
					t.Fatal(err)
				}
				c.Approve(opened.ID, 1)
				c.Done(opened.ID)
			})
		})
	}
}

// A node checks an entered SO-PIN as often as necessary, and keeps it until the
// device is initialised.
func TestAnEnteredSOPINIsForOneProvision(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		m.Close()
		m.NewDevice()
		m.Config.Device.SOPIN = nil
		m.Start()
		replace := func() (*node.CeremonyInfo, error) {
			return clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID()})
		}
		if _, err := replace(); err == nil || !strings.Contains(err.Error(), "nodectl device enter so-pin") {
			t.Errorf("without one: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(nodetest.SOPIN)); err != nil {
			t.Fatal(err)
		}
		opened, err := replace()
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); err == nil {
			t.Error("the node still has the SO-PIN")
		}
	})
}

// An SO-PIN that everybody knows is refused as soon as it is entered, not only when the
// device would be initialised with it.
func TestTheSOPINOfTheManualsIsNotTaken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, m, _, _ := startGiven(t, true)
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf("3537363231383830")); !errors.Is(err, hsm.ErrDefaultPIN) {
			t.Errorf("entered: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(clustertest.CustomSOPIN)); err != nil {
			t.Error(err)
		}
	})
}
