package ceremony_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// If a device answers a proof with the signature of an earlier proof, that does not show
// that it has the key.
func TestAnEarlierProofProvesNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Close()
		device := &repeatingDevice{Device: m.Device}
		m.Config.Device.Device = device
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		f.Create(m, "k", hsm.Ed25519)
		m.Close()
		device.repeats = true
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		key, err := m.Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key)); err == nil {
			t.Error("a key whose proof was an earlier one is used")
		}
	})
}

// repeatingDevice remembers the signature of a proof, and can answer every later proof with it.
type repeatingDevice struct {
	hsm.Device
	proof   []byte
	repeats bool
}

func (d *repeatingDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	proving := bytes.HasPrefix(input, []byte("keycustodian v1 key proof\x00"))
	if proving && d.repeats {
		return d.proof, nil
	}
	signature, err := d.Device.Sign(ctx, slot, input, options)
	if proving {
		d.proof = signature
	}
	return signature, err
}

// If a device has not confirmed the destruction of a key, only an operator can let the
// key count as destroyed. That holds for the nodes that the operator names, and only
// after the key was deleted.
func TestDestroyedExcept(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 5, nodetest.Options{})
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		user := clustertest.AddBrowser(t, f.Cluster, operator, api.User)
		at := f.Leader()
		away, late := clustertest.Others(f.Cluster, at)[0], clustertest.Others(f.Cluster, at)[1]
		lateID := late.ID()
		f.Create(at, "db/k", hsm.Ed25519)
		except := func(b *clustertest.Browser, nodes ...string) clustertest.Reply {
			return b.Post(at, "/v1/key/destroy-except", api.DestroyExceptRequest{Key: "db/k@1", Nodes: nodes})
		}
		clustertest.WantCode(t, except(operator, away.Name), api.CodeNotFound) // it has not been deleted yet
		away.Crash()
		late.Crash()
		if err := clustertest.DeleteAfter(t.Context(), at.Node, "db/k", time.Millisecond); err != nil {
			t.Fatal(err)
		}
		row, _ := at.View().Key("db/k")
		awaited := func() []dkek.NodeID {
			stone, _ := at.View().Tombstone(row.ID, 1)
			if stone == nil {
				return nil
			}
			return stone.Awaiting
		}
		f.Eventually("the others confirm", func() bool { return len(awaited()) == 2 })
		clustertest.WantCode(t, except(user, away.Name, late.Name), api.CodeForbidden)
		clustertest.WantCode(t, except(operator, lateID.String()[:8]), api.CodeNotFound) // the ID must be complete, because this is permanent
		clustertest.Decode[api.Key](t, except(operator, away.Name))
		if left := awaited(); len(left) != 1 || left[0] != lateID {
			t.Errorf("awaiting %v", left)
		}
		state := func() fsm.VersionState {
			version, _ := at.View().Version(row.ID, 1)
			return version.State
		}
		if state() != fsm.Destroying {
			t.Errorf("with a node that no operator has excepted the key is %s", state())
		}
		shown := func() api.KeyVersion {
			return clustertest.Decode[api.Key](t, operator.Get(at, "/v1/key?key=db/k")).Versions[0]
		}
		if v := shown(); v.State != api.VersionDestroying || !v.Gone() || !slices.Equal(v.Awaiting, []string{late.Name}) ||
			!slices.Equal(v.Except, []string{away.Name}) {
			t.Errorf("while it is awaited the version is shown as %+v", v)
		}
		clustertest.WantCode(t, except(operator, away.Name), api.CodeWrongState) // not a second time
		late.Start()
		f.Eventually("destroyed but for one", func() bool { return state() == fsm.DestroyedExcept })
		if v := shown(); v.State != api.VersionDestroyedExcept || !v.Gone() || len(v.Awaiting) != 0 || !slices.Equal(v.Except, []string{away.Name}) {
			t.Errorf("it is shown as %+v", v)
		}
	})
}

// The reshare that follows a provision on the same approvals can happen only once. A
// second one, which a dishonest leader makes up, gets no shares.
func TestSecondSuccessor(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		target := clustertest.BlankDevice(c, c.Follower())
		proven, _ := c.Leader().View().ProvenSharing()
		holder := c.Members[indexOf(c, proven.Plan.Holders[0].Node)]
		victim := c.Members[indexOf(c, proven.Plan.Holders[1].Node)]
		s := clustertest.HoldAt(victim, "some sub-shares")
		id := clustertest.OpenProvision(t, target, node.CeremonyOptions{Successor: true})
		c.Approve(id, 1)
		c.Done(id)
		s.Kill(c, victim)
		var first fsm.CeremonyID
		c.Eventually("the successor has ended", func() bool {
			info, err := c.Leader().Ceremony(t.Context(), id)
			first = info.Successor
			return err == nil && first != fsm.CeremonyID{} && closed(c.Leader(), first)
		})
		c.Eventually("its holder knows", func() bool { return closed(holder, first) })
		opened, err := clustertest.CeremoniesOf(target.Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		f := &forgery{Cluster: c, t: t, holder: holder, thief: target, id: opened.ID}
		for _, m := range c.Members {
			if m != holder && m != target {
				f.other = m
			}
		}
		f.sync()
		provision, _ := holder.View().Ceremony(id)
		was, _ := holder.View().Ceremony(first)
		f.forgeOpen(func(o *fsm.CeremonyRequest) {
			real, err := fsm.ParseCeremonyRequest(was.Open)
			if err != nil {
				t.Fatal(err)
			}
			again := *real.Plan
			again.Attempt++
			o.Kind, o.Plan, o.Source, o.Expires = real.Kind, &again, real.Source, real.Expires
			o.Sample, o.Cites, o.Recipients = 0, &fsm.Cite{Ceremony: id, Hash: provision.Hash}, real.Recipients
		})
		f.row.Cited, f.row.Approved = true, f.row.Opened
		if _, err := askShare(t.Context(), target.Node, holder.ID(), "share.deal", f.id); err == nil ||
			!strings.Contains(err.Error(), "another reshare has already used them") {
			t.Errorf("a second successor: %v", err)
		}
		f.nothingLeaves(target)
	})
}

// A holder that knows that a ceremony is closed has no release recorded for it, even if
// the leader claims that the ceremony is open.
func TestReleaseForAClosedCeremony(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		f := startForgery(t)
		f.done()
		if f.row.Releases[0].Holder == f.holder.ID() {
			f.holder, f.other = f.other, f.holder // one that has not released anything in it yet
		}
		for f.holder.Leads() { // the holder's own state would refuse its proposal
			f.holder.Restart()
			f.Leader()
		}
		f.sync()
		for _, m := range []*nodetest.Member{f.thief, f.other} {
			row, _ := m.View().Ceremony(f.id)
			row.Outcome = fsm.OutcomeOpen
		}
		_, err := askShare(t.Context(), f.thief.Node, f.holder.ID(), "share.release", f.id)
		if !errors.Is(err, fsm.WrongState) {
			t.Errorf("asked for a share in a closed ceremony: %v", err)
		}
		for _, m := range f.Members {
			if row, _ := m.View().Ceremony(f.id); len(row.Releases) != 1 {
				t.Errorf("%s has %d releases on record: want the one of before", m.Name, len(row.Releases))
			}
		}
		if notes, _ := f.holder.Releases(); slices.ContainsFunc(notes, func(n node.ReleaseNote) bool { return n.Ceremony == f.id }) {
			t.Error("the holder released a share in a closed ceremony")
		}
	})
}

func indexOf(c *nodetest.Cluster, id dkek.NodeID) int {
	for i, m := range c.Members {
		if m.ID() == id {
			return i
		}
	}
	c.T.Fatalf("no member %v", id)
	return 0
}

// Before a node does something that cannot be undone, its disk must say that it has
// applied the entry that allows it. If that entry is lost, the node does not start again.
func TestMarkIsOnDiskBeforeAShareLeaves(t *testing.T) {
	t.Parallel()
	c := nodetest.StartWith(t, 2, nodetest.Options{Dir: t.TempDir(), Blank: true})
	var seen atomic.Int32
	for _, m := range c.Members {
		clustertest.OnFailpoint(m.Node, func(_ context.Context, at string) error {
			if at != "release recorded" {
				return nil
			}
			notes, _ := m.Releases()
			last := slices.MaxFunc(notes, func(a, b node.ReleaseNote) int { return int(a.Index) - int(b.Index) })
			if mark := clustertest.AppliedIndexOnDisk(t, m.Config.Dir); mark < last.Index {
				t.Errorf("%s gives a share away for entry %d, and its mark is at %d", m.Name, last.Index, mark)
			}
			seen.Add(1)
			return nil
		})
	}
	c.CreateDKEK()
	if seen.Load() < 2 {
		t.Fatalf("%d releases: the test needs more", seen.Load())
	}
}
