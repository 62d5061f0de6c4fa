package keys_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ownersToken behaves like a token that its owner has initialised and keeps: it has a PIN before it
// gets a DKEK, and takes no SO-PIN.
type ownersToken struct {
	hsm.Device
	hides bool // it shows its state only to its user
	in    atomic.Bool
	wrong atomic.Int32 // PINs that it has rejected
}

func newOwnersToken() *ownersToken { return &ownersToken{Device: soft.NewMemory(soft.Options{})} }

const ownersPIN = "custodian:password"

func (k *ownersToken) CheckPIN(*hsm.Secret) error   { return nil }
func (k *ownersToken) CheckSOPIN(*hsm.Secret) error { return nil }
func (k *ownersToken) Close() error                 { k.in.Store(false); return nil }

func (k *ownersToken) rejects(pin *hsm.Secret) bool {
	if pin.Equal(clustertest.SecretOf(ownersPIN)) {
		return false
	}
	k.wrong.Add(1)
	return true
}

func (k *ownersToken) Tries(context.Context) (hsm.PINTries, error) {
	return hsm.PINTries{User: -1, SO: -1, UserMax: -1, SOMax: -1}, nil
}

func (k *ownersToken) Info(ctx context.Context) (hsm.Info, error) {
	info, err := k.Device.Info(ctx)
	if info.LoggedIn = k.in.Load(); k.hides && !info.LoggedIn {
		info.State, info.StateHidden = hsm.Ready, true
	}
	return info, err
}

func (k *ownersToken) Login(ctx context.Context, pin *hsm.Secret) error {
	if k.rejects(pin) {
		return &hsm.Error{Op: "login", Device: "token", Err: &hsm.PINError{Left: -1}}
	}
	k.in.Store(true)
	if info, err := k.Device.Info(ctx); err != nil || info.State == hsm.Blank {
		return err
	}
	return k.Device.Login(ctx, clustertest.SecretOf(clustertest.CustomPIN))
}

func (k *ownersToken) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	if !k.in.Load() {
		return hsm.DKEKStatus{}, &hsm.Error{Op: "DKEK", Device: "token", Err: hsm.ErrNotLoggedIn}
	}
	return k.Device.DKEK(ctx)
}

func (k *ownersToken) Initialise(ctx context.Context, o hsm.InitOptions) error {
	if k.rejects(o.PIN) {
		return &hsm.Error{Op: "initialise", Device: "token", Err: hsm.ErrNotLoggedIn}
	}
	k.in.Store(false)
	o.PIN, o.SOPIN = clustertest.SecretOf(clustertest.CustomPIN), clustertest.SecretOf(clustertest.CustomSOPIN)
	return k.Device.Initialise(ctx, o)
}

// token returns the token with this PIN in its URI.
func (k *ownersToken) token(pin string) hsm.Token {
	return hsm.Token{Device: k, PIN: source(pin), SOPIN: source("")}
}

// A new node does not take a token for one with a DKEK because the token hides its state.
func TestATokenThatHidesItsStateHasNoDKEK(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		for name, pin := range map[string]hsm.Source{"with its PIN": source(ownersPIN), "without a PIN": nil} {
			m, token := c.NewMember(), newOwnersToken()
			token.hides = true
			m.Config.Device = hsm.Token{Device: token, PIN: pin}
			m.Start()
			if missing := clustertest.StatusOnSocket(t.Context(), m.Node).Node.Missing; !strings.Contains(missing, "in no cluster") ||
				strings.Contains(missing, "DKEK") {
				t.Errorf("%s: it says %q", name, missing)
			}
		}
	})
}

// If such a token has a DKEK and keys, its user sees them, and the node says that its data folder may be
// missing.
func TestATokenThatHidesItsStateHasADKEK(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{})
		m, token := f.Members[0], newOwnersToken()
		token.hides = true
		m.Close()
		m.Config.Device = token.token(ownersPIN)
		m.Start()
		f.Leader()
		f.Provision(m)
		f.AwaitDevice(m)
		f.Create(m, "k", hsm.ECDSAP256)
		m.Close()
		m.Config.Memory = &node.Memory{}
		m.Start()
		if missing := clustertest.StatusOnSocket(t.Context(), m.Node).Node.Missing; !strings.Contains(missing, "may not be mounted") {
			t.Errorf("it says %q", missing)
		}
	})
}

// A wrong PIN of an owner's token costs one try, however often the node starts and a ceremony needs
// the token. The next ceremony is refused before any share is asked for.
func TestAnOwnersTokenWithAWrongPIN(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m, token := c.Follower(), newOwnersToken()
		plug := func(pin string) {
			m.Close()
			m.Config.Device = token.token(pin)
			m.Start()
			c.Leader()
		}
		replace := func() (*node.CeremonyInfo, error) {
			return clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID(), Expires: 10 * time.Minute})
		}
		plug("custodian:passwort")
		opened, err := replace()
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		virtualtime.Sleep(5 * time.Minute) // it tries again and again
		if info, err := m.Ceremony(t.Context(), opened.ID); err != nil || !strings.Contains(info.Trouble, "rejected this PIN before") {
			t.Errorf("it says %q, %v", info.Trouble, err)
		}
		clustertest.Deny(t, c, opened.ID) // some of its shares may be on their way
		plug("custodian:passwort")
		var refused *fsm.Error
		if _, err := replace(); !errors.As(err, &refused) || !strings.Contains(err.Error(), "it rejected this PIN before") ||
			!strings.Contains(err.Error(), "owner has set") {
			t.Errorf("with a PIN that was rejected: %v", err)
		}
		if wrong := token.wrong.Load(); wrong != 1 {
			t.Errorf("the wrong PIN was sent %d times", wrong)
		}
		plug(ownersPIN)
		if opened, err = replace(); err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
	})
}

// An owner's token retains its PIN when it is initialised, so a PIN that it has rejected is still wrong.
func TestInitialisingAnOwnersTokenRetainsRejectedPINs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m, token := nodetest.Start(t, 1).NewMember(), newOwnersToken()
		m.Config.Device = token.token(ownersPIN)
		m.Start()
		d, wrongPIN := clustertest.DeviceOf(m.Node), clustertest.SecretOf("custodian:passwort")
		_ = d.EnterPIN(t.Context(), wrongPIN)
		clustertest.Must(t, d.Initialise(t.Context(), "label", 1, func() {}))
		err := d.EnterPIN(t.Context(), wrongPIN)
		if sent := token.wrong.Load(); sent != 1 || !errors.Is(err, node.ErrPINRejected) {
			t.Errorf("the wrong PIN was sent %d times: %v", sent, err)
		}
	})
}
