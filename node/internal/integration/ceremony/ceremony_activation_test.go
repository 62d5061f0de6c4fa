package ceremony_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// slowProof is a reshare from the first three members to the first, the second and the
// fourth. The first and the fourth have proven their new shares; the second has not yet.
type slowProof struct {
	*nodetest.Cluster
	*trace
	t      *testing.T
	id     fsm.CeremonyID
	opener *nodetest.Member // holds an old share, but no new one
	slow   *nodetest.Member
	goesOn atomic.Bool
}

func startSlowProof(t *testing.T, members int) *slowProof {
	t.Helper()
	s := &slowProof{Cluster: nodetest.Start(t, 3), t: t}
	clustertest.AwaitDevices(s.Cluster)
	for len(s.Members) < members {
		s.Add()
	}
	s.slow, s.opener, s.trace = s.Members[1], s.Members[2], traced(t, s.Cluster)
	var gathered atomic.Bool
	clustertest.OnFailpoint(s.slow.Node, func(_ context.Context, point string) error {
		if point != "gathered" {
			return nil
		}
		gathered.Store(true)
		if !s.goesOn.Load() {
			return errors.New("the scratch device is unplugged for some time")
		}
		return nil
	})
	holders := []dkek.NodeID{s.Members[0].ID(), s.slow.ID(), s.Members[3].ID()}
	s.id = clustertest.OpenReshare(t, s.opener, node.CeremonyOptions{Holders: holders, Expires: 6 * time.Minute})
	s.Approve(s.id, 1)
	s.Eventually("two have reported, one has gathered", func() bool {
		return len(s.row().Reports) == 2 && gathered.Load()
	})
	return s
}

func (s *slowProof) row() *fsm.Ceremony {
	row, _ := s.opener.View().Ceremony(s.id)
	return row
}

// expires waits until the reshare has expired. Its shares are then staged.
func (s *slowProof) expires() {
	s.t.Helper()
	time.Sleep(6 * time.Minute)
	s.Eventually("the reshare expires", func() bool { return s.row().Outcome == fsm.OutcomeExpired })
}

func (s *slowProof) inForce() uint64 {
	proven, _ := s.opener.View().ProvenSharing()
	return proven.Plan.Epoch
}

// fillable checks that there are enough shares of the sharing in force, even after all
// members had time to erase others.
func (s *slowProof) fillable(when string) {
	s.t.Helper()
	time.Sleep(2 * time.Minute)
	status := clustertest.Decode[api.Status](s.t, clustertest.NewBrowser(s.t, s.Cluster, s.Operators[0].Key).Get(s.opener, "/v1/status"))
	if !status.Restore.Possible {
		s.t.Errorf("%s: no device can be filled: %s", when, status.Restore.Why)
	}
}

// New shares come into force only while enough of their holders can be reached. Here one
// of three holders of the sharing in force is lost, which is not too many. Of the new
// sharing two are lost.
func TestReshareWaitsForLostHolders(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 5)
		defer s.follow()
		first, fourth := s.Members[0], s.Members[3]
		first.Crash()
		fourth.Crash()
		s.goesOn.Store(true)
		s.Eventually("all have reported", func() bool { return len(s.row().Reports) == 3 })
		s.fillable("two machines are lost")
		if s.inForce() != 1 || s.row().Outcome != fsm.OutcomeOpen {
			t.Fatalf("epoch %d is in force, the reshare is %q", s.inForce(), s.row().Outcome)
		}
		s.Eventually("the leader says for whom it waits", func() bool {
			info, err := s.Leader().Ceremony(t.Context(), s.id)
			return err == nil && strings.Contains(info.Doing, first.Name) && strings.Contains(info.Doing, fourth.Name)
		})
		first.Start()
		fourth.Start()
		s.Eventually("the reshare ends well", func() bool { return s.row().Outcome == fsm.OutcomeSuccess })
		s.fillable("all are back")
	})
}

// A lost holder delays nothing if the sharing in force has lost it as well.
func TestReshareWithOneLostHolder(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 5)
		defer s.follow()
		s.Members[0].Crash()
		s.goesOn.Store(true)
		s.Eventually("the reshare ends well", func() bool { return s.row().Outcome == fsm.OutcomeSuccess })
		s.fillable("one machine is lost")
	})
}

// Shares that come into force later, through a drill, also wait for their holders.
func TestDrillWaitsForLostHolders(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 5)
		defer s.follow()
		first, fourth := s.Members[0], s.Members[3]
		clustertest.MakeKey(t, s.Leader(), "k")
		s.expires()
		if !strings.Contains(s.row().Detail, s.slow.Name+" to prove") {
			t.Errorf("it ended because %q", s.row().Detail)
		}
		s.goesOn.Store(true)
		var proofs atomic.Int32
		staged, _ := s.opener.View().Sharing(2, 1)
		quorums := int32(len(dkek.ProofQuorums(&staged.Plan)))
		clustertest.OnFailpoint(s.slow.Node, func(_ context.Context, point string) error {
			// Without this, the last drill would bring the new shares into force.
			if point == "proof committed" && proofs.Add(1) == quorums {
				s.Network.Unplug(first.Host)
				s.Network.Unplug(fourth.Host)
			}
			return nil
		})
		drill, err := clustertest.CeremoniesOf(s.slow.Node).OpenDrill(t.Context(), node.CeremonyOptions{Sharing: staged.Ref()})
		if err != nil {
			t.Fatal(err)
		}
		s.Approve(drill.ID, 1)
		s.Eventually("it has proven the shares", func() bool { return proofs.Load() == quorums })
		s.fillable("two machines are lost")
		if s.inForce() != 1 {
			t.Errorf("epoch %d is in force", s.inForce())
		}
	})
}

// If members are removed during a reshare to them, and the sharing in force can do
// without them, the reshare ends.
func TestRemovalsDuringAReshare(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t) // a host keeps removed members among its voters
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 4)
		defer s.follow()
		s.Eventually("the newest command version", func() bool {
			cluster, _ := s.opener.View().Cluster()
			return cluster.Version == fsm.CommandVersion
		})
		b := clustertest.NewBrowser(t, s.Cluster, s.Operators[0].Key)
		for _, gone := range []*nodetest.Member{s.Members[0], s.Members[3]} {
			clustertest.Decode[api.Ack](t, b.Post(s.opener, "/v1/members/remove", api.MemberRemoveRequest{Node: gone.ID().String()}))
			<-gone.Done()
			gone.Close()
		}
		s.goesOn.Store(true)
		if row := s.row(); row.Outcome != fsm.OutcomeVoid || !strings.Contains(row.Detail, s.Members[0].Name) {
			t.Errorf("the reshare is %q: %s", row.Outcome, row.Detail)
		}
		s.fillable("two members are removed")
	})
}

// A host that has proven its quorum keeps no share of it in memory, however long the others take.
func TestNothingIsKeptAfterTheProof(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 4)
		defer s.follow()
		virtualtime.Sleep(time.Minute)
		for _, m := range []*nodetest.Member{s.Members[0], s.Members[3]} {
			if kcv, err := fromMemory(m.Node, s.id); !errors.Is(err, node.ErrLost) {
				t.Errorf("%s has the DKEK in its memory: %v, %v", m.Name, kcv, err)
			}
		}
	})
}

// A host that is cut off keeps no share in memory after the expiry, although it cannot
// end the ceremony.
func TestNothingIsKeptAfterTheExpiry(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 4)
		defer s.follow()
		proven, _ := s.opener.View().ProvenSharing()
		if kcv, err := fromMemory(s.slow.Node, s.id); err != nil || kcv != proven.KCV {
			t.Fatalf("before: %v, %v", kcv, err)
		}
		s.Network.Unplug(s.slow.Host)
		virtualtime.Sleep(8 * time.Minute)
		if kcv, err := fromMemory(s.slow.Node, s.id); !errors.Is(err, node.ErrLost) {
			t.Errorf("it has the DKEK in its memory: %v, %v", kcv, err)
		}
	})
}

// The reshare that a provision names begins only when the provision has succeeded. A
// reshare that ended before would make the provision void, and no node would trust the
// proof of the new shares. The state refuses an earlier one. Holders refuse it too,
// because members of older builds may allow it.
func TestNoSuccessorBeforeTheEnd(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		clustertest.MakeKey(t, c.Leader(), "k")
		target := clustertest.BlankDevice(c, c.Members[2])
		var goesOn atomic.Bool
		clustertest.OnFailpoint(target.Node, func(_ context.Context, point string) error {
			if point == "device initialised" && !goesOn.Load() {
				return errors.New("the device to be filled is slow")
			}
			return nil
		})
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Successor: true})
		c.Approve(id, 1)
		virtualtime.Sleep(5 * time.Second)
		if opened, err := openCited(t.Context(), target.Node, id); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("its successor is opened before its end: %+v, %v", opened, err)
		}
		early := clustertest.OpenReshare(t, target, node.CeremonyOptions{})
		virtualtime.Sleep(time.Second)
		for _, m := range c.Members {
			provision, _ := m.View().Ceremony(id)
			row, _ := m.View().Ceremony(early)
			o, err := fsm.ParseCeremonyRequest(row.Open)
			if err != nil {
				t.Fatal(err)
			}
			o.Cites, o.Expires = &fsm.Cite{Ceremony: id, Hash: provision.Hash}, provision.Expires
			forged, err := fsm.SignCeremonyRequest(clustertest.NodeSigner(target.Node), o)
			if err != nil {
				t.Fatal(err)
			}
			row.Open, row.Signature, row.Hash, row.Expires = forged.Open, forged.Signature, fsm.HashCeremonyRequest(forged.Open), o.Expires
			row.Cited, row.Approved = true, row.Opened
		}
		holder := c.Members[0]
		if _, err := askShare(t.Context(), target.Node, holder.ID(), "share.deal", early); err == nil || !strings.Contains(err.Error(), "has not succeeded") {
			t.Errorf("a holder deals in it: %v", err)
		}
	})
}

// Status says which holder of staged shares does not answer and is needed. Meanwhile,
// drills use the shares in force.
func TestDrillBesideStagedShares(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSlowProof(t, 5)
		defer s.follow()
		clustertest.MakeKey(t, s.Leader(), "k")
		s.expires()
		away := s.Members[3]
		away.Crash()
		b := clustertest.NewBrowser(t, s.Cluster, s.Operators[0].Key)
		s.Eventually("status names who is missing", func() bool {
			warnings := clustertest.Decode[api.Status](t, b.Get(s.opener, "/v1/status")).Warnings
			return slices.ContainsFunc(warnings, func(w string) bool { return strings.HasPrefix(w, "unproven") && strings.Contains(w, away.Name) })
		})
		s.goesOn.Store(true)
		request := api.DrillRequest{Node: s.slow.Name}
		if said := b.Post(s.opener, "/v1/dkek/drill", request).APIError(); !strings.Contains(said.Message, away.Name) ||
			!strings.Contains(said.Hint, "--in-force") {
			t.Errorf("a drill that cannot work: %+v", said)
		}
		request.InForce = true
		drill := clustertest.Decode[api.Ceremony](t, b.Post(s.opener, "/v1/dkek/drill", request))
		var id fsm.CeremonyID
		for row := range s.opener.View().Ceremonies() {
			if row.ID.String() == drill.ID {
				id = row.ID
			}
		}
		s.Approve(id, 1)
		if row := clustertest.AwaitEnd(s.Cluster, id); row.Outcome != fsm.OutcomeSuccess {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
	})
}

// openCited opens the successor that a provision names. A member may do that at any time.
func openCited(ctx context.Context, n *node.Node, id fsm.CeremonyID) (*ceremony.Info, error) {
	row, _ := clustertest.LocalOf(n).View().Ceremony(id)
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	options := ceremony.Options{Threshold: open.Successor.Threshold}
	for _, h := range open.Successor.Holders {
		options.Holders = append(options.Holders, h.Node)
	}
	return clustertest.CeremoniesOf(n).OpenReshareWithParent(ctx, options, &fsm.Cite{Ceremony: id, Hash: row.Hash})
}

// fromMemory puts the DKEK together from what this node has in its memory about a
// ceremony, as an attacker on the host could. ErrLost means that it has nothing.
func fromMemory(n *node.Node, id fsm.CeremonyID) (dkek.KCV, error) {
	return ceremony.FromMemoryForTest(clustertest.CeremoniesOf(n), id)
}
