package api_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// An object that belongs to no key is kept until an operator decides. If it is adopted,
// it becomes a key with the same public half; if it is deleted, it is gone.
func TestAsideIsDecidedByAnOperator(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[1]
		var public ed25519.PublicKey
		for slot := hsm.Slot(100000); slot < 100002; slot++ {
			object, err := m.Device.Generate(t.Context(), slot, hsm.Ed25519, hsm.Attributes{Label: "stranger"})
			if err != nil {
				t.Fatal(err)
			}
			if public == nil {
				public = object.Public.(ed25519.PublicKey)
			}
		}
		m.Restart()
		aside := func() []api.AsideObject {
			r := b.Get(c.Leader(), "/v1/device?node="+m.Name)
			return clustertest.Decode[api.DeviceDetails](t, r).Aside
		}
		c.Eventually("both are kept aside", func() bool { return b.Get(c.Leader(), "/v1/device?node="+m.Name).Status == 200 && len(aside()) == 2 })
		virtualtime.Sleep(5 * time.Minute)
		if len(aside()) != 2 {
			t.Fatalf("aside: %+v", aside())
		}

		decide := func(act fsm.DeviceAct, slot uint32, name string) clustertest.Reply {
			s := clustertest.DeviceStatement(t, m, act)
			s.Slot, s.Name = slot, name
			return b.Post(c.Leader(), "/v1/device/aside", api.AsideRequest{Node: m.Name, OperatorWord: clustertest.SignStatement(t, c.Operators[0], s)})
		}
		clustertest.WantCode(t, decide(fsm.ActDelete, 7, ""), api.CodeNotFound)
		clustertest.WantCode(t, decide(fsm.ActAdopt, 100000, ""), api.CodeBadRequest)
		clustertest.Decode[api.Ack](t, decide(fsm.ActAdopt, 100000, "found"))
		clustertest.Decode[api.Ack](t, decide(fsm.ActAdopt, 100000, "found")) // repeated, as if the answer was lost
		clustertest.Decode[api.Ack](t, decide(fsm.ActDelete, 100001, ""))
		if left := aside(); len(left) != 0 {
			t.Errorf("still aside: %+v", left)
		}
		got := clustertest.Decode[api.PublicKey](t, b.Get(c.Leader(), "/v1/key/public?key=found"))
		parsed, err := x509.ParsePKIXPublicKey(got.Public)
		if err != nil || !public.Equal(parsed) {
			t.Errorf("the adopted key is a different one: %v", err)
		}
		for _, member := range c.Members {
			c.Eventually(member.Name+" signs with it", func() bool { return signs(t.Context(), member, "found", public) })
		}
	})
}

// A device from elsewhere has another DKEK and a key. It is filled after an operator has
// deleted that key. Until then it cannot be used, but its objects are listed.
func TestAsideInADeviceThatCannotBeUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.UsageLog{T: t}
		c := nodetest.StartWith(t, 3, nodetest.Options{Logger: log.Logger(slog.LevelWarn)})
		wantOrders := func(done, failed int) {
			t.Helper()
			if d, f := len(log.All("device: completed an operator's signed request")), len(log.All("device: an operator's signed request failed")); d != done ||
				f != failed {
				t.Errorf("the log has %d orders that were carried out and %d that failed, want %d and %d", d, f, done, failed)
			}
		}
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[2]
		clustertest.Decode[api.Key](t, b.Post(m, "/v1/keys", api.KeyCreateRequest{Name: "kept", Type: "ecdsa-p256"}))
		m.Close()
		m.NewDevice()
		if err := m.Device.Initialise(t.Context(), hsm.InitOptions{PIN: clustertest.SecretOf(nodetest.PIN), SOPIN: clustertest.SecretOf(nodetest.SOPIN),
			Shares: 1}); err != nil {
			t.Fatal(err)
		}
		if err := m.Device.Login(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Fatal(err)
		}
		if _, err := m.Device.ImportShare(t.Context(), clustertest.SecretOf(strings.Repeat("another ", 4))); err != nil {
			t.Fatal(err)
		}
		if _, err := m.Device.Generate(t.Context(), 7, hsm.Ed25519, hsm.Attributes{Label: "stranger"}); err != nil {
			t.Fatal(err)
		}
		m.Start()
		replace := func() *fsm.Ceremony {
			opened, err := clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			return clustertest.AwaitEnd(c, opened.ID)
		}
		if _, err := clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{}); err == nil ||
			!strings.Contains(err.Error(), "nodectl device quarantine --node "+m.Name) {
			t.Errorf("it is to be filled: %v", err)
		}
		aside := clustertest.Decode[api.DeviceDetails](t, b.Get(c.Leader(), "/v1/device?node="+m.Name)).Aside
		if len(aside) != 1 || aside[0].Slot != 7 || aside[0].Label != "stranger" {
			t.Fatalf("aside: %+v", aside)
		}
		decide := func(act fsm.DeviceAct, slot uint32, name string) clustertest.Reply {
			s := clustertest.DeviceStatement(t, m, act)
			s.Slot, s.Name = slot, name
			return b.Post(c.Leader(), "/v1/device/aside", api.AsideRequest{Node: m.Name, OperatorWord: clustertest.SignStatement(t, c.Operators[0], s)})
		}
		if said := decide(fsm.ActAdopt, 7, "found").APIError(); said.Node != m.Name ||
			!strings.Contains(said.Message, "nodectl device quarantine delete 7 --node "+m.Name) {
			t.Errorf("adopt: %+v", said)
		}
		clustertest.WantCode(t, decide(fsm.ActDelete, 8, ""), api.CodeNotFound)
		wantOrders(0, 2)
		clustertest.Decode[api.Ack](t, decide(fsm.ActDelete, 7, ""))
		wantOrders(1, 2)
		if row := replace(); row.Outcome != fsm.OutcomeSuccess {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
	})
}

// A node without a state, for example after a start without a quorum, does not say of any
// key's object that it belongs to no key. An object that no custodian made is recognised
// without the state.
func TestWithoutAStateNoKeyIsKeptAside(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[0]
		clustertest.Decode[api.Key](t, b.Post(m, "/v1/keys", api.KeyCreateRequest{Name: "kept", Type: "ecdsa-p256"}))
		if _, err := m.Device.Generate(t.Context(), 100000, hsm.Ed25519, hsm.Attributes{Label: "stranger"}); err != nil {
			t.Fatal(err)
		}
		c.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		said := func(query string) (unknown int, aside []string) {
			d := clustertest.Decode[api.DeviceDetails](t, b.Get(m, "/v1/device"+query))
			for _, o := range d.Aside {
				aside = append(aside, o.Label)
			}
			return d.UnknownObjects, aside
		}
		for _, query := range []string{"", "?node=" + m.Name} {
			if unknown, aside := said(query); unknown != 1 || !slices.Equal(aside, []string{"stranger"}) {
				t.Errorf("without a state: %d are unknown, and %q aside", unknown, aside)
			}
		}
		for _, other := range c.Members[1:] {
			other.Start()
		}
		c.Eventually("it has the state", func() bool {
			unknown, aside := said("")
			return unknown == 0 && slices.Equal(aside, []string{"stranger"})
		})
	})
}

func signs(ctx context.Context, m *nodetest.Member, name string, public ed25519.PublicKey) bool {
	used, err := clustertest.Use(ctx, m.Node, keys.Operation{Key: name, Verb: fsm.Sign, Input: []byte("x")})
	return err == nil && ed25519.Verify(public, []byte("x"), used.Output)
}

// A device is wiped only if its serial is given, and only if no key would be lost. Then
// it waits for a provision.
func TestWipeLosesNoKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[2]
		clustertest.Decode[api.Key](t, b.Post(m, "/v1/keys", api.KeyCreateRequest{Name: "kept", Type: "ecdsa-p256"}))
		wipe := func() clustertest.Reply {
			return b.Post(c.Members[0], "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], m))
		}
		if _, err := m.Device.Generate(t.Context(), 100000, hsm.Ed25519, hsm.Attributes{Label: "only here"}); err != nil {
			t.Fatal(err)
		}
		if r := wipe(); r.Status == 200 {
			t.Fatal("a device with a key that is nowhere else was wiped")
		}
		c.Eventually("what it held is kept aside", func() bool { return len(clustertest.ObjectSummary(m.Node).Quarantined) == 1 })
		if err := m.Device.Delete(t.Context(), 100000); err != nil {
			t.Fatal(err)
		}
		clustertest.Decode[api.Ack](t, wipe())
		c.Eventually("it waits for a provision", func() bool {
			list := clustertest.Decode[api.Devices](t, b.Get(c.Leader(), "/v1/devices"))
			for _, d := range list.Devices {
				if d.Name == m.Name {
					return d.KCV == "" && d.Keys == 0
				}
			}
			return false
		})
		if key := clustertest.Decode[api.Key](t, b.Get(c.Leader(), "/v1/key?key=kept")); key.Versions[0].State != api.VersionEnabled {
			t.Errorf("%+v", key)
		}
	})
}
