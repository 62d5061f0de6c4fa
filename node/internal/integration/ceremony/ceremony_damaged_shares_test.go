package ceremony_test

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A share that is damaged on disk is found at the start, reported, kept, and left out of
// the next quorum. A reshare replaces it.
func TestDamagedShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		victim := c.Follower()
		victim.Crash()
		content := clustertest.ReadFile(victim.Config.Memory, "shares/1-1")
		damaged := bytes.Clone(content)
		damaged[len(damaged)/2] ^= 1
		clustertest.WriteFile(victim.Config.Memory, "shares/1-1", damaged)
		victim.Start()
		c.Eventually("the damage is reported", func() bool {
			m, _ := c.Leader().View().Member(victim.ID())
			return m.Share != nil && !m.Share.OK && strings.Contains(m.Share.Text, "checksum")
		})
		if !bytes.Equal(clustertest.ReadFile(victim.Config.Memory, "shares/1-1"), damaged) {
			t.Error("the damaged share was changed")
		}
		if status := victim.Shares(); len(status) != 1 || status[0].Err == nil || !status[0].Proven {
			t.Errorf("status: %+v", status)
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		info, _ := c.Leader().Ceremony(t.Context(), id)
		if info.Terms.Plan.DealerIndex(victim.ID()) >= 0 {
			t.Error("a node with a damaged share was chosen as a dealer")
		}
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
	})
}

// A provision needs t readable shares, and names the holders that have lost theirs meanwhile.
func TestTooFewShares(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		target := clustertest.BlankDevice(c, c.Members[2])
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		for _, m := range c.Members[:2] {
			clustertest.WriteFile(m.Config.Memory, "shares/1-1", []byte("KCSHARE\nnot any more"))
		}
		c.Approve(id, 1)
		c.Eventually("it says who", func() bool {
			info, err := target.Ceremony(t.Context(), id)
			return err == nil && strings.Contains(info.Trouble, c.Members[0].Name) && strings.Contains(info.Trouble, c.Members[1].Name)
		})
		if info, err := target.Device.Info(t.Context()); err != nil || info.State != hsm.Blank {
			t.Errorf("the device was initialised without t good shares: %s %v", info.State, err)
		}
	})
}

// A reshare is recommended while it is possible. After that, only share files help.
func TestTheWayOutOfLostSharesIsOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, last := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[2]
		const from = "nodectl cluster change --escrow FILE or --at NODE=COUNT"
		for i, m := range c.Members[:2] {
			loseShares(c, m)
			var status api.Status
			c.Eventually("the loss is told", func() bool {
				status = clustertest.Decode[api.Status](t, b.Get(last, "/v1/status"))
				return strings.Contains(status.DKEK.ReshareDue, m.Name)
			})
			if gone := i == 1; strings.Contains(status.DKEK.ReshareDue, from) != gone ||
				strings.Contains(strings.Join(status.Warnings, "\n"), "a reshare is due") == gone {
				t.Errorf("with %d lost: %q, %q", i+1, status.DKEK.ReshareDue, status.Warnings)
			}
			for _, h := range status.DKEK.Holders {
				if h.Share != nil && strings.Contains(h.Share.Text, "reshare") {
					t.Errorf("%s advises %q", h.Name, h.Share.Text)
				}
			}
		}
		clustertest.WantCode(t, b.Post(last, "/v1/dkek/reshare", api.ReshareRequest{}), api.CodeWrongState)
	})
}

// preciousKey gives a member's device a DKEK and a key that no cluster knows.
func preciousKey(t *testing.T, m *nodetest.Member) hsm.Device {
	t.Helper()
	pin, soPIN := hsm.NewSecret([]byte(nodetest.PIN)), hsm.NewSecret([]byte(nodetest.SOPIN))
	device := m.Device.Unwrapped()
	if err := device.Initialise(t.Context(), hsm.InitOptions{PIN: pin, SOPIN: soPIN, Shares: 1}); err != nil {
		t.Fatal(err)
	}
	if err := device.Login(t.Context(), pin); err != nil {
		t.Fatal(err)
	}
	if _, err := device.ImportShare(t.Context(), secret.Random(hsm.ShareSize)); err != nil {
		t.Fatal(err)
	}
	if _, err := device.Generate(t.Context(), 3, hsm.ECDSAP256, hsm.Attributes{Label: "precious"}); err != nil {
		t.Fatal(err)
	}
	return device
}

// No share is released for a device that would then not be filled with it. If the node knows that
// before, nobody is asked to approve it.
func TestNoShareForADeviceWithAnUnknownKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		m.Crash()
		m.NewDevice()
		m.Start()
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: m.ID()})
		preciousKey(t, m)
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "precious") || len(row.Releases) != 0 {
			t.Errorf("it ended as %s after %d releases: %s", row.Outcome, len(row.Releases), row.Detail)
		}
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: m.ID()}); err == nil ||
			!strings.Contains(err.Error(), "nodectl device quarantine --node "+m.Name) {
			t.Errorf("another one is opened: %v", err)
		}
	})
}

// A device with a key that exists nowhere else is not initialised.
func TestDeviceWithUnknownKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.Members[0]
		id := openCreate(t, c, m)
		device := preciousKey(t, m)
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "precious") {
			t.Errorf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		if _, err := m.OpenCreate(t.Context(), node.CeremonyOptions{}); err == nil || !strings.Contains(err.Error(), "precious") {
			t.Errorf("another one is opened: %v", err)
		}
		if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 {
			t.Errorf("the key is gone: %v %v", objects, err)
		}
		if err := device.Delete(t.Context(), 3); err != nil {
			t.Fatal(err)
		}
		c.CreateDKEK()
	})
}

// A node notices if its record of releases is missing, even after the next start. It also
// notices each release that is in the log but not in the record.
func TestMissingReleasesAreNoticed(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		if why := m.Distrust(); len(why) > 0 {
			t.Fatalf("nothing is wrong yet: %v", why)
		}
		content := clustertest.ReadFile(m.Config.Memory, "releases")
		notes, _ := m.Releases()
		if len(notes) < 2 {
			t.Fatalf("%d releases: the test needs more", len(notes))
		}

		m.Crash()
		size := 4 + int(content[2])<<8 + int(content[3])
		clustertest.WriteFile(m.Config.Memory, "releases", content[:size])
		m.Start()
		c.Eventually("a release that is not recorded is reported", func() bool {
			return clustertest.HasWarning(t, c, m, "on this node", "not in this node's journal", "interrupted before the share was sent")
		})
		if got := len(m.Distrust()); got != len(notes)-1 {
			t.Errorf("%d of %d releases are missing: %v", got, len(notes)-1, m.Distrust())
		}

		m.Crash()
		clustertest.RemoveFile(m.Config.Memory, "releases")
		for range 2 {
			m.Start()
			c.Eventually("the missing file is reported", func() bool { return clustertest.HasWarning(t, c, m, "on this node", "releases", "missing") })
			m.Crash()
		}
		clustertest.WriteFile(m.Config.Memory, "releases", content)
		clustertest.RemoveFile(m.Config.Memory, "releases-damaged")
		m.Start()
		c.Leader()
		virtualtime.Sleep(time.Second)
		if why := m.Distrust(); len(why) > 0 {
			t.Errorf("nothing is missing any more: %v", why)
		}
	})
}

// A damaged proof is found at a start and by the daily check. The proof of the sharing in
// force is made again; any other one is reported.
func TestDamagedProofsAreNoticed(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		m := c.Follower()
		c.Eventually("both proofs are there", func() bool { return len(clustertest.FileNames(m.Config.Memory, "proofs/")) == 2 })
		damage := func(name string) []byte {
			whole := clustertest.ReadFile(m.Config.Memory, name)
			damaged := bytes.Clone(whole)
			damaged[len(damaged)/2] ^= 1
			clustertest.WriteFile(m.Config.Memory, name, damaged)
			return whole
		}
		old := damage("proofs/1-1")
		now := damage("proofs/2-1")
		lookAtShares(m.Node) // as every day
		virtualtime.Sleep(time.Second)
		if !clustertest.HasWarning(t, c, m, "on this node", "proofs/1-1", "damaged") {
			t.Errorf("after a look: %v", m.Distrust())
		}
		if !bytes.Equal(clustertest.ReadFile(m.Config.Memory, "proofs/2-1"), now) || clustertest.HasWarning(t, c, m, "proofs/2-1") {
			t.Errorf("the proof in force was not made again: %v", m.Distrust())
		}
		damage("proofs/2-1")
		m.Restart()
		c.Leader()
		c.Eventually("at a start as well", func() bool { return bytes.Equal(clustertest.ReadFile(m.Config.Memory, "proofs/2-1"), now) })
		m.Crash()
		clustertest.WriteFile(m.Config.Memory, "proofs/1-1", old)
		m.Start()
		c.Leader()
		if why := m.Distrust(); len(why) > 0 {
			t.Errorf("nothing is missing any more: %v", why)
		}
	})
}

// Too few shares are left, until one comes back from an old disk. A reshare then gives every holder one.
func TestAShareComesBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		a, b := c.Members[0], c.Members[1]
		for epoch := uint64(1); epoch <= 2; epoch++ {
			name := clustertest.ShareFileName(epoch, 1)
			saved := clustertest.ReadFile(a.Config.Memory, name)
			loseShares(c, a, b)
			if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{}); err == nil {
				t.Fatal("a reshare was opened with one share")
			}
			a.Crash()
			clustertest.WriteFile(a.Config.Memory, name, saved)
			a.Start()
			virtualtime.Sleep(time.Minute)
			clustertest.Reshare(t, c, node.CeremonyOptions{})
			clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, epoch+1))
		}
	})
}
