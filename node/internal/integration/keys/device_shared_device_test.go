package keys_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// partition is a device that a network HSM shows to every client that names it: it has
// the same serial on every machine.
type partition struct {
	hsm.Device
	serial string
}

func (p partition) Info(ctx context.Context) (hsm.Info, error) {
	info, err := p.Device.Info(ctx)
	info.Serial = p.serial
	return info, err
}

// names gives a member this partition as its device, and waits until the others know that.
func names(c *nodetest.Cluster, m *nodetest.Member, serial string) {
	c.T.Helper()
	if m.Node != nil {
		m.Close()
	}
	device := partition{m.Device.Unwrapped(), serial}
	m.Plug(func(context.Context) (hsm.Device, error) { return device, nil })
	m.Start()
	c.Eventually("its device is reported", func() bool {
		row, ok := c.Leader().View().Member(m.ID())
		return ok && row.Device != nil && row.Device.Serial == serial
	})
}

// wantShared wants a refusal that names both members.
func wantShared(t *testing.T, what string, err error, a, b *nodetest.Member) {
	t.Helper()
	either := func(a, b *nodetest.Member) bool {
		return strings.Contains(err.Error(), "the device soft P1 of "+a.Name+" is that of "+b.Name+" too")
	}
	if !errors.Is(err, fsm.WrongState) || !either(a, b) && !either(b, a) {
		t.Errorf("%s: %v", what, err)
	}
}

func stateOf(t *testing.T, m *nodetest.Member) hsm.State {
	t.Helper()
	info, err := m.Device.Unwrapped().Info(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return info.State
}

// No DKEK is dealt into a device that two members use.
func TestACreateFillsNoDeviceOfTwoMembers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		a, b := c.Members[1], c.Members[2]
		names(c, a, "P1")
		names(c, b, "P1")
		_, err := c.Leader().OpenCreate(t.Context(), node.CeremonyOptions{})
		wantShared(t, "create", err, a, b)
		names(c, b, "P2")
		c.CreateDKEK()
	})
}

// If another member begins to use the same device after the operators were asked, the
// device gets no shares either.
func TestADeviceThatBecomesSharedIsNotFilled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		a, b := c.Members[1], c.Members[2]
		b.Close()
		b.NewDevice()
		names(c, b, "P1")
		opened, err := clustertest.CeremoniesOf(b.Node).OpenProvision(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		names(c, a, "P1")
		c.Eventually("its node knows", func() bool {
			row, ok := b.View().Member(a.ID())
			return ok && row.Device.Serial == "P1"
		})
		c.Approve(opened.ID, 1)
		if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeFailed || len(row.Releases) != 0 ||
			!strings.Contains(row.Detail, "is that of "+a.Name+" too") {
			t.Errorf("%s after %d releases: %s", row.Outcome, len(row.Releases), row.Detail)
		}
		if state := stateOf(t, b); state != hsm.Blank {
			t.Errorf("it is %s", state)
		}
	})
}

// Some modules give every token the same serial of zeros, which identifies nothing.
func TestSerialsOfZerosAreNone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		for _, m := range c.Members {
			names(c, m, "0000000000000000")
		}
		c.CreateDKEK()
	})
}

// Such a device is not filled again or wiped either, and status has a warning. A device
// that was moved to another member is filled after its former member has reported that it
// is gone, or after operators have removed that member.
func TestADeviceOfTwoMembers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		a, b := c.Members[1], c.Members[2]
		names(c, a, "P1")
		b.Close()
		b.NewDevice()
		names(c, b, "P1")
		browser := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		warned := func() bool {
			st := clustertest.Decode[api.Status](t, browser.Get(c.Leader(), "/v1/status"))
			return strings.Contains(strings.Join(st.Warnings, "\n"), a.Name+" and "+b.Name+" use the same device, soft P1")
		}
		if !warned() {
			t.Error("status does not warn of it")
		}
		provision := func(o node.CeremonyOptions) (*node.CeremonyInfo, error) {
			o.Node = b.ID()
			return clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), o)
		}
		_, err := provision(node.CeremonyOptions{})
		wantShared(t, "provision", err, b, a)
		said := browser.Post(a, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], a)).APIError()
		if said.Code != api.CodeWrongState || !strings.Contains(said.Message, "nothing was erased: the device soft P1 of "+a.Name+" is that of "+b.Name) {
			t.Errorf("wipe: %+v", said)
		}
		if stateOf(t, a) != hsm.Ready {
			t.Error("it was erased")
		}

		gone := a.ID()
		a.Crash()
		if _, err := provision(node.CeremonyOptions{}); err == nil {
			t.Error("a member that was down for some time lost its device")
		}
		opened, err := provision(node.CeremonyOptions{Replaces: gone})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
	})
}

// The device of a machine that died is put into another one, which uses it at once. It can be wiped and filled again
// when its former node is removed.
func TestADeviceMovesToAnotherNode(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		dead, heir := f.Members[1], f.Members[2]
		f.Create(dead, "k", hsm.Ed25519)
		former := dead.ID()
		dead.Crash()
		heir.Close()
		heir.Device, heir.Config.Device = dead.Device, dead.Config.Device
		heir.Start()
		f.Leader()
		f.AwaitDevice(heir)
		f.Create(heir, "later", hsm.Ed25519)
		f.CheckSign(heir, "k")
		if _, err := clustertest.CeremoniesOf(heir.Node).OpenProvision(t.Context(), node.CeremonyOptions{Replaces: former}); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("a device that has the DKEK is filled: %v", err)
		}
		browser := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		wipe := func() clustertest.Reply {
			return browser.Post(heir, "/v1/device/wipe", clustertest.WipeRequest(t, f.Operators[0], heir))
		}
		if said := wipe().APIError(); !strings.Contains(said.Message, "is that of "+dead.Name) {
			t.Fatalf("while its former node is a member: %v", said.Message)
		}
		clustertest.Call(f.Cluster, heir, api.MemberRemove, api.MemberRemoveRequest{Node: dead.Name}, new(api.Ack))
		clustertest.Decode[api.Ack](t, wipe())
		f.Provision(heir)
		f.AwaitDevice(heir)
		f.CheckSign(heir, "k")
	})
}
