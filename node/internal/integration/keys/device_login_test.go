package keys_test

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func source(text string) hsm.Source {
	return func(context.Context) (*hsm.Secret, error) { return clustertest.SecretOf(text), nil }
}

// moodyDevice forgets the login on request, as a card does when another program uses it.
// It can also check a PIN without returning the result.
type moodyDevice struct {
	hsm.Device
	out, silent, vague atomic.Bool
}

// Tries of a vague device returns whether the last PIN was right, but no numbers.
func (d *moodyDevice) Tries(ctx context.Context) (hsm.PINTries, error) {
	tries, err := d.Device.Tries(ctx)
	if err != nil || !d.vague.Load() {
		return tries, err
	}
	return hsm.PINTries{User: -1, SO: -1, UserMax: -1, SOMax: -1, UserRight: tries.User == tries.UserMax, SORight: tries.SO == tries.SOMax}, nil
}

func (d *moodyDevice) forgotten(op string) error {
	if d.out.Load() {
		return &hsm.Error{Op: op, Device: "moody", Err: hsm.ErrNotLoggedIn}
	}
	return nil
}

func (d *moodyDevice) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	info.LoggedIn = info.LoggedIn && !d.out.Load()
	return info, err
}

func (d *moodyDevice) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	if err := d.forgotten("DKEK"); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return d.Device.DKEK(ctx)
}

func (d *moodyDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	if err := d.forgotten("sign"); err != nil {
		return nil, err
	}
	return d.Device.Sign(ctx, slot, input, options)
}

func (d *moodyDevice) Login(ctx context.Context, pin *hsm.Secret) error {
	err := d.Device.Login(ctx, pin)
	if d.silent.Load() {
		return hsmtest.ErrInjected
	}
	if err == nil {
		d.out.Store(false)
	}
	return err
}

// startMoody starts a cluster of one member with such a device.
func startMoody(t *testing.T) (*clustertest.Fixture, *nodetest.Member, *moodyDevice) {
	t.Helper()
	f := clustertest.Start(t, 1, nodetest.Options{})
	m := f.Members[0]
	m.Close()
	device := &moodyDevice{Device: m.Device}
	m.Config.Device.Device = device
	m.Start()
	f.Leader()
	f.AwaitDevice(m)
	return f, m, device
}

// tries returns how many wrong PINs the device still accepts.
func tries(f *clustertest.Fixture, m *nodetest.Member) int {
	f.T.Helper()
	left, err := m.Device.Unwrapped().Tries(f.T.Context())
	if err != nil {
		f.T.Fatal(err)
	}
	return left.User
}

func TestARejectedPINIsNeverSentAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		key := f.Create(m, "k", hsm.ECDSAP256)
		m.Close()
		m.Config.Device.PIN = source(clustertest.WrongPIN)
		device.out.Store(true)
		before := tries(f, m)
		for range 3 {
			m.Start()
			for range 3 {
				err := logIn(t.Context(), m.Node)
				var wrong *hsm.PINError
				if !errors.Is(err, node.ErrPINRejected) && !errors.As(err, &wrong) {
					t.Fatalf("log in with a wrong PIN: %v", err)
				}
			}
			synctest.Wait()
			m.Close()
		}
		if left := tries(f, m); left != before-1 {
			t.Fatalf("one wrong PIN cost %d tries in three starts", before-left)
		}

		// After the right PIN is entered, keys work again, and the wrong PIN is still known.
		m.Start()
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(clustertest.WrongPIN)); !errors.Is(err, node.ErrPINRejected) {
			t.Fatalf("the rejected PIN, by hand: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Fatal(err)
		}
		f.Leader()
		f.AwaitDevice(m)
		again, err := m.Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		signature, err := again.Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(again))
		if err != nil {
			t.Fatal(err)
		}
		clustertest.Verify(t, key.Public(), signature)
	})
}

// A node that starts with a wrong PIN reports that and the reason in its log and status,
// whatever the PIN's source contains. It never shows the PIN itself, nor a text that is
// in the place of a path.
func TestAWrongPINAtTheStartIsSaid(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		pin          hsm.Source
		logs, status string
	}{
		"wrong": {source(clustertest.WrongPIN), "wrong PIN",
			"node-0 is sealed: its device is unusable: log in to the device: the device rejected this PIN before"},
		"a PIN in place of its file": {func(context.Context) (*hsm.Secret, error) {
			return nil, fmt.Errorf("%w: %w", hsm.ErrNoSecret, &fs.PathError{Op: "open", Path: clustertest.WrongPIN, Err: syscall.ENOENT})
		}, "no such file", "node-0 is sealed: its device is unusable: a secret required to open the device is missing: the PIN cannot be read: no such file"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, m, device := startMoody(t)
				m.Close()
				log := &clustertest.LockedBuffer{}
				m.Config.Logger, m.Config.Device.PIN = slog.New(slog.NewTextHandler(log, nil)), c.pin
				device.out.Store(true)
				m.Start()
				var said string
				f.Eventually("its status says why", func() bool {
					said = strings.Join(clustertest.StatusOnSocket(t.Context(), m.Node).Warnings, "\n")
					return strings.Contains(said, c.status)
				})
				logged := string(log.Bytes())
				if !strings.Contains(logged, c.logs) {
					t.Errorf("the log does not say %q:\n%s", c.logs, logged)
				}
				if strings.Contains(said+logged, clustertest.WrongPIN) {
					t.Errorf("the PIN is shown:\n%s\n%s", said, logged)
				}
			})
		})
	}
}

// No share moves for a device that only lacks its PIN, because it still has everything.
// If both PINs are lost, it is erased by hand, and then replaced like any other device.
func TestALockedDeviceIsNotReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		f.Create(m, "k", hsm.ECDSAP256)
		m.Close()
		m.Config.Device.PIN = source(clustertest.WrongPIN)
		device.out.Store(true)
		m.Start()
		f.Leader()
		if _, err := clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{}); !errors.Is(err, fsm.WrongState) ||
			!strings.Contains(err.Error(), "is locked") {
			t.Fatalf("a ceremony for a locked device: %v", err)
		}
		m.Close()
		m.NewDevice()
		m.Start()
		f.Leader()
		f.Provision(m)
		f.AwaitDevice(m)
		f.CheckSign(m, "k")
	})
}

func TestAFullDiskAllowsALoginButNoSecondWrongPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		f.Create(m, "k", hsm.ECDSAP256)
		clustertest.OnChange(m.Config.Memory, func(name string) error {
			if name == "pin-rejected" {
				return syscall.ENOSPC
			}
			return nil
		})
		restartWith := func(pin string) {
			m.Close()
			m.Config.Device.PIN = source(pin)
			device.out.Store(true)
			m.Start()
			virtualtime.Sleep(time.Minute)
		}
		restartWith(nodetest.PIN)
		f.CheckSign(m, "k")

		before := tries(f, m)
		restartWith(clustertest.WrongPIN)
		logins := m.Device.Calls(hsmtest.OpLogin)
		restartWith(clustertest.WrongPIN)
		if left := tries(f, m); left != before-1 || m.Device.Calls(hsmtest.OpLogin) != logins {
			t.Errorf("%d tries were spent, want 1", before-left)
		}
	})
}

func TestAPINOfUnknownOutcomeCountsAsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		m.Close()
		m.Config.Device.PIN = source(clustertest.WrongPIN)
		device.out.Store(true)
		m.Start()
		synctest.Wait()
		if _, err := fileOf(m.Node, "pin-rejected"); err != nil {
			t.Fatalf("the rejection is not on disk: %v", err)
		}
		// The answer of the device is lost: it is unknown whether the PIN cost a try.
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf(nodetest.SOPIN), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait() // the node itself must not log in meanwhile
		before := tries(f, m)
		device.silent.Store(true)
		other := "222222"
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(other)); !errors.Is(err, hsmtest.ErrInjected) {
			t.Fatalf("an answer that was lost: %v", err)
		}
		device.silent.Store(false)
		m.Config.Device.PIN = source(other)
		m.Restart()
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(other)); !errors.Is(err, node.ErrPINRejected) {
			t.Fatalf("a PIN that cost a try, after a restart: %v", err)
		}
		if left := tries(f, m); left != before-1 {
			t.Fatalf("%d tries were spent, want 1", before-left)
		}

		// A PIN that never reached the device may be sent again.
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpLogin, Flavour: hsmtest.NotDone})
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); !errors.Is(err, hsmtest.ErrInjected) {
			t.Fatalf("a login that was not done: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Fatalf("the right PIN, which cost no try: %v", err)
		}
	})
}

// A PKCS#11 token says whether the last PIN was right, but not how many tries are left.
// So if the answer to a login is lost, a right PIN can still be told from a wrong one.
func TestAnAnswerWasLostOfADeviceThatDoesNotCount(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		device.vague.Store(true)
		lost := func(pin string) {
			t.Helper()
			device.silent.Store(true)
			if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(pin)); !errors.Is(err, hsmtest.ErrInjected) {
				t.Fatalf("an answer that was lost: %v", err)
			}
			device.silent.Store(false)
		}
		lost(nodetest.PIN)
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Errorf("the right PIN, again: %v", err)
		}
		lost("222222")
		synctest.Wait() // the node may log in again with the right one
		before := tries(f, m)
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf("222222")); !errors.Is(err, node.ErrPINRejected) ||
			tries(f, m) != before {
			t.Errorf("a wrong PIN, again: %v", err)
		}
	})
}

func TestTheLastTryIsNeverSpent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		for tries(f, m) > 1 {
			m.Device.Unwrapped().Login(t.Context(), clustertest.SecretOf("999999"))
		}
		device.out.Store(true)
		if err := logIn(t.Context(), m.Node); !errors.Is(err, node.ErrLastTry) {
			t.Fatalf("log in on the last try: %v", err)
		}
		if left := tries(f, m); left != 1 {
			t.Fatalf("%d tries left, want 1", left)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf("0000000000000000"), clustertest.SecretOf("333333")); err == nil {
			t.Fatal("unblocked with a wrong SO-PIN")
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf("0000000000000000"),
			clustertest.SecretOf("333333")); !errors.Is(err, node.ErrPINRejected) {
			t.Fatalf("the same wrong SO-PIN: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf(nodetest.SOPIN), clustertest.SecretOf("333333")); err != nil {
			t.Fatal(err)
		}
		if left := tries(f, m); left != 3 {
			t.Fatalf("%d tries after unblocking, want 3", left)
		}
		if err := logIn(t.Context(), m.Node); err != nil {
			t.Fatalf("log in with the new PIN: %v", err)
		}
	})
}

func TestASlowDeviceIsInUseRightAfterItsPINIsUnblocked(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		clustertest.MakeKey(t, m, "k")
		for tries(f, m) > 1 {
			m.Device.Unwrapped().Login(t.Context(), clustertest.SecretOf("999999"))
		}
		device.out.Store(true)
		if status, err := m.Node.Device(t.Context()); !errors.Is(status.Err, node.ErrLastTry) {
			t.Fatalf("the device is not locked: %v, %v", status.Err, err)
		}
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpTries, Flavour: hsmtest.Slow, Delay: time.Second, Times: -1})
		clustertest.Must(t, clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, clustertest.SecretOf("333333")))
		use := keys.Operation{Key: "k", Verb: node.Sign, Input: make([]byte, 32), Hash: crypto.SHA256}
		_, err := clustertest.Use(t.Context(), m.Node, use)
		clustertest.Must(t, err)
	})
}

func TestChangingThePINForgetsWhatWasRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(clustertest.WrongPIN)); err == nil {
			t.Fatal("a wrong PIN was accepted")
		}
		if err := clustertest.DeviceOf(m.Node).ChangePIN(t.Context(), clustertest.SecretOf(nodetest.PIN),
			clustertest.SecretOf(clustertest.WrongPIN)); err != nil {
			t.Fatal(err)
		}
		device.out.Store(true)
		if err := logIn(t.Context(), m.Node); err != nil {
			t.Fatalf("log in with the current PIN: %v", err)
		}
		// The source still returns the old PIN. The node knows that it is wrong and spends no try.
		m.Close()
		device.out.Store(true)
		before := tries(f, m)
		m.Start()
		if err := logIn(t.Context(), m.Node); !errors.Is(err, node.ErrPINRejected) {
			t.Fatalf("log in with the old PIN: %v", err)
		}
		if left := tries(f, m); left != before {
			t.Fatal("the old PIN was sent")
		}
	})
}

func TestALostLoginIsMadeOnceAndTheOperationRepeated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		key := f.Create(m, "k", hsm.Ed25519)
		device.out.Store(true)
		logins := m.Device.Calls(hsmtest.OpLogin)
		signature, err := key.Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key))
		if err != nil {
			t.Fatal(err)
		}
		clustertest.Verify(t, key.Public(), signature)
		if made := m.Device.Calls(hsmtest.OpLogin) - logins; made != 1 {
			t.Fatalf("%d logins, want 1", made)
		}
	})
}

func TestDeviceStates(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &clustertest.Fixture{Cluster: nodetest.StartWith(t, 1, nodetest.Options{Blank: true}), T: t}
		m := f.Members[0]
		expect := func(state string, want error) {
			t.Helper()
			status, err := m.Node.Device(t.Context())
			if err != nil && state != "gone" {
				t.Fatal(err)
			}
			if status.State != state || !errors.Is(status.Err, want) {
				t.Fatalf("state %q, %v; want %q, %v", status.State, status.Err, state, want)
			}
		}
		expect("blank", node.ErrNoDKEK)
		f.CreateDKEK()
		expect("ready", nil)
		f.Create(m, "k", hsm.ECDSAP256)

		// Somebody initialises the device for another DKEK, and the node does not know it.
		inside, pin := m.Device.Unwrapped(), clustertest.SecretOf(nodetest.PIN)
		if err := inside.Initialise(t.Context(), hsm.InitOptions{SOPIN: clustertest.SecretOf(nodetest.SOPIN), PIN: pin, Shares: 1}); err != nil {
			t.Fatal(err)
		}
		expect("shares missing", node.ErrDeviceBlank)
		f.Eventually("the cluster knows that the device holds nothing", func() bool { return m.View().VersionsPerNode()[m.ID()] == 0 })
		if _, err := inside.ImportShare(t.Context(), clustertest.SecretOf("another DKEK, of thirty-two byte")); err != nil {
			t.Fatal(err)
		}
		expect("foreign DKEK", node.ErrForeignDKEK)
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "other", Type: hsm.ECDSAP256}); !errors.Is(err, node.ErrForeignDKEK) {
			t.Fatalf("create in a device with another DKEK: %v", err)
		}
		// The error tells a client to use another node.
		clustertest.WantCode(t, clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Post(m, "/v1/keys",
			api.KeyCreateRequest{Name: "other", Type: "ecdsa-p256"}), api.CodeNoDKEK)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: &hsm.Error{Op: "info", Err: hsm.ErrGone}})
		expect("gone", hsm.ErrGone)
		if status, err := m.Node.Device(t.Context()); err != nil || status.Info.LoggedIn {
			t.Errorf("somebody is logged in to a device that is gone (%v)", err)
		}
		asked := time.Now()
		f.Eventually("the cluster is told", func() bool {
			row, _ := m.View().Member(m.ID())
			return row.Device.State == "gone"
		})
		if late := time.Since(asked); late > 5*time.Second {
			t.Errorf("the cluster is told %v after somebody asked", late)
		}
	})
}

// startDerived starts such a cluster with a device whose PINs are derived from its seal secret.
func startDerived(t *testing.T) (*clustertest.Fixture, *nodetest.Member, *moodyDevice) {
	t.Helper()
	f, m, device := startMoody(t)
	m.Config.Device.PINDerived = true
	m.Restart()
	f.Leader()
	synctest.Wait()
	return f, m, device
}

// A derived PIN must not be changed: the node could not find the new one at its next start.
func TestADerivedPINIsNotChanged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startDerived(t)
		before := tries(f, m)
		if err := clustertest.DeviceOf(m.Node).ChangePIN(t.Context(), clustertest.SecretOf(clustertest.WrongPIN),
			clustertest.SecretOf("222222")); !errors.Is(err, node.ErrPINDerived) {
			t.Errorf("change: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).ChangePIN(t.Context(), clustertest.SecretOf(nodetest.PIN), clustertest.SecretOf("222222")); !errors.Is(err,
			node.ErrPINDerived) {
			t.Errorf("change: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf(nodetest.SOPIN), clustertest.SecretOf("222222")); !errors.Is(err,
			node.ErrPINDerived) {
			t.Errorf("unblock: %v", err)
		}
		if left := tries(f, m); left != before {
			t.Errorf("%d tries left of %d: a PIN was sent", left, before)
		}
		device.out.Store(true)
		if err := logIn(t.Context(), m.Node); err != nil {
			t.Errorf("log in: %v", err)
		}
	})
}

// After two wrong PINs the node does not use the last try. To unblock without giving a
// PIN restores the derived PIN, and sends nothing twice.
func TestUnblockingHealsADerivedPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startDerived(t)
		for _, pin := range []string{"111111", "222222"} {
			if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(pin)); err == nil {
				t.Fatal("a wrong PIN was accepted")
			}
		}
		device.out.Store(true)
		if err := logIn(t.Context(), m.Node); !errors.Is(err, node.ErrLastTry) {
			t.Fatalf("log in on the last try: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		if left := tries(f, m); left != 3 {
			t.Fatalf("%d tries left, want 3", left)
		}
		if err := logIn(t.Context(), m.Node); err != nil {
			t.Fatalf("log in: %v", err)
		}

		// The SO-PIN of another device is sent once, and never again.
		m.Config.Device.SOPIN = source("0000000000000000")
		m.Restart()
		synctest.Wait()
		var wrong *hsm.PINError
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); !errors.As(err, &wrong) || !wrong.SO {
			t.Fatalf("unblock by a wrong SO-PIN: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); !errors.Is(err, node.ErrPINRejected) {
			t.Fatalf("unblock by the same wrong SO-PIN: %v", err)
		}
	})
}

func TestUnblockingByAnEnteredSOPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, m, device := startMoody(t)
		m.Config.Device.SOPIN = nil
		m.Restart()
		synctest.Wait()
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); err == nil {
			t.Fatal("unblocked without a SO-PIN")
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf("648219")); !errors.Is(err, hsm.ErrBadPINFormat) {
			t.Errorf("a PIN was accepted as the SO-PIN: %v", err)
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(nodetest.SOPIN)); err != nil {
			t.Fatal(err)
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		device.out.Store(true)
		if err := logIn(t.Context(), m.Node); err != nil {
			t.Fatal(err)
		}
	})
}

// A node whose device is missing at its start takes part without it and reports that.
// When the device is back, the node uses it again within a minute.
func TestADeviceThatIsAwayAtTheStart(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m, other := f.Members[0], f.Members[1]
		f.Create(m, "k", hsm.ECDSAP256)
		m.Close()
		for _, op := range []hsmtest.Op{hsmtest.OpInfo, hsmtest.OpLogin, hsmtest.OpDKEK, hsmtest.OpList, hsmtest.OpTries, hsmtest.OpUnwrap, hsmtest.OpSign} {
			m.Device.Plan(hsmtest.Plan{Op: op, Times: -1, Err: &hsm.Error{Op: string(op), Device: "soft", Err: hsm.ErrGone}})
		}
		m.Start()
		f.Eventually("all are told that it is gone", func() bool {
			row, ok := other.View().Member(m.ID())
			return ok && row.Device != nil && row.Device.State == "gone" && row.Device.Serial != "" && row.Device.KCV != (dkek.KCV{})
		})
		status, err := m.Node.Device(t.Context())
		if err != nil || status.State != "gone" || !errors.Is(status.Err, hsm.ErrGone) || status.Info.Serial == "" {
			t.Errorf("%+v, %v", status, err)
		}
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		if d := clustertest.Decode[api.DeviceDetails](t, b.Get(other, "/v1/device?node="+m.Name)); !strings.Contains(d.Why, hsm.ErrGone.Error()) {
			t.Errorf("status tells the operator %q", d.Why)
		}
		elsewhere := "create the key on another node (" + other.Name + ", " + f.Members[2].Name + ")"
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "other", Type: hsm.ECDSAP256}); !errors.Is(err, hsm.ErrGone) ||
			!strings.Contains(err.Error(), elsewhere) {
			t.Errorf("create: %v", err)
		}
		if _, err := clustertest.Use(t.Context(), m.Node,
			keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}); err != nil {
			t.Errorf("by another's device: %v", err)
		}
		virtualtime.Sleep(10 * time.Minute)
		m.Device.Heal()
		began := time.Now()
		virtualtime.Sleep(5 * time.Second) // the node checks the device once a minute, and does not wait longer than that for anything
		f.AwaitDevice(m)
		if took := time.Since(began); took > time.Minute+5*time.Second {
			t.Errorf("it was back after %v", took)
		}
	})
}

// If a device fails while it makes a key, and does not say whether it did, the error
// names that device and the ones that can make the key. Nothing is left of the key.
func TestADeviceThatFailsVaguely(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Members[0]
		for _, op := range []hsmtest.Op{hsmtest.OpGenerate, hsmtest.OpWrap, hsmtest.OpUnwrap} {
			m.Device.Plan(hsmtest.Plan{Op: op, Flavour: hsmtest.DoneButFailed})
			refused := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Post(m, "/v1/keys", api.KeyCreateRequest{Name: "k", Type: "ecdsa-p256"})
			clustertest.WantCode(t, refused, api.CodeDevice)
			elsewhere := "create the key on another node (" + f.Members[1].Name + ", " + f.Members[2].Name + ")"
			if said := refused.APIError(); !strings.Contains(said.Message, elsewhere) || !strings.Contains(said.Hint, "--node "+m.Name) {
				t.Errorf("%s: %+v", op, said)
			}
		}
		// A device that cannot even be opened does not return an error of package hsm.
		for _, why := range []error{fmt.Errorf("open: no card in the reader: %w", hsm.ErrGone), errors.New("open: pcscd is not running")} {
			m.Device.Plan(hsmtest.Plan{Times: -1, Err: why})
			virtualtime.Sleep(2 * time.Minute) // the node has seen that
			clustertest.WantCode(t, clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Post(m, "/v1/keys",
				api.KeyCreateRequest{Name: "k", Type: "ecdsa-p256"}), api.CodeDevice)
			m.Device.Heal()
		}
		f.Create(m, "k", hsm.ECDSAP256)
	})
}

// When an operator replaces a device that does not answer, the error says whose device it
// is and where to look.
func TestReplaceOfADeviceThatIsGone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m, leader := f.Follower(), f.Leader()
		whose := node.CeremonyOptions{Node: m.ID()}
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: &hsm.Error{Op: "info", Device: "card", Err: hsm.ErrGone}})
		_, err := clustertest.CeremoniesOf(leader.Node).OpenProvision(t.Context(), whose)
		var refused *fsm.Error
		if !errors.As(err, &refused) || refused.Code != fsm.WrongState || !strings.Contains(clustertest.WithHint(err), "nodectl device info --node "+m.Name) {
			t.Errorf("%v", err)
		}
		m.Crash()
		var silent *api.Error
		if _, err := clustertest.CeremoniesOf(leader.Node).OpenProvision(t.Context(), whose); !errors.As(err, &silent) ||
			silent.Code != api.CodeUnavailable || silent.Node != m.Name {
			t.Errorf("of a node that is down: %v", err)
		}
	})
}

func fileOf(n *node.Node, name string) ([]byte, error) {
	return clustertest.LocalOf(n).Files().Read(name)
}

func TestAUseWaitsForTheFirstCheckOfASlowDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Members[0]
		clustertest.MakeKey(t, m, "k")
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpTries, Flavour: hsmtest.Slow, Delay: 4 * time.Second, Times: -1})
		m.Restart()
		use := keys.Operation{Key: "k", Verb: node.Sign, Input: make([]byte, 32), Hash: crypto.SHA256}
		_, err := clustertest.Use(t.Context(), m.Node, use)
		clustertest.Must(t, err)
	})
}
