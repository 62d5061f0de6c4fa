package ceremony_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Each case fails exactly one of the checks that a holder makes of an approved ceremony.
// The message shows which check refused.
func TestHolderChecksWhatWasApproved(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	for name, test := range map[string]struct {
		says  string // "": the share is released
		forge func(f *forgery) *nodetest.Member
	}{
		"nothing is wrong": {"", func(f *forgery) *nodetest.Member { return f.thief }},
		"closed": {"is closed: success", func(f *forgery) *nodetest.Member {
			f.row.Outcome = fsm.OutcomeSuccess
			return f.thief
		}},
		"denied": {"is closed: denied", func(f *forgery) *nodetest.Member {
			f.row.Outcome = fsm.OutcomeDenied
			return f.thief
		}},
		"expired by the holder's own clock": {"expired", func(f *forgery) *nodetest.Member {
			f.fast[slices.Index(f.Members, f.holder)].Store(int64(time.Hour))
			return f.thief
		}},
		"the opener did not sign": {"signature", func(f *forgery) *nodetest.Member {
			f.row.Signature = slices.Clone(f.row.Signature)
			f.row.Signature[0] ^= 1
			return f.thief
		}},
		"the operators have changed since": {"this node trusts set 2", func(f *forgery) *nodetest.Member {
			f.govern()
			return f.thief
		}},
		"a recovery since": {"in incarnation 1", func(f *forgery) *nodetest.Member {
			for _, m := range f.Members {
				cluster, _ := m.View().Cluster()
				cluster.Incarnation++
			}
			return f.thief
		}},
		"another key under the recipient's ID": {"does not match the approved recipient", func(f *forgery) *nodetest.Member {
			row, _ := f.holder.View().MemberByFingerprint(f.other.Fingerprint())
			row.ID = f.thief.ID()
			return f.other
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := startForgery(t)
				held := clustertest.HoldAt(f.thief, "gathered")
				f.Approve(f.id, 2)
				f.Eventually("the shares are in", held.Reached.Load)
				f.sync()
				asks := test.forge(f)
				f.everywhere()
				sealed, err := askShare(f.t.Context(), asks.Node, f.holder.ID(), "share.release", f.id)
				switch {
				case test.says == "" && err != nil:
					t.Errorf("refused: %v", err)
				case test.says != "" && (err == nil || len(sealed) > 0 || !strings.Contains(err.Error(), test.says)):
					t.Errorf("%d bytes left the holder, and it said %v, want %q", len(sealed), err, test.says)
				}
			})
		})
	}
}

// govern brings another operator set into force, and then restores the ceremony's row.
func (f *forgery) govern() {
	f.t.Helper()
	before := *f.row
	proposal := fsm.Proposal{Operators: []fsm.Operator{f.Operators[0].Public(), f.Operators[1].Public()}, Approvals: 2}
	opened, err := clustertest.CeremoniesOf(f.Leader().Node).OpenOperatorChange(f.t.Context(), proposal, node.CeremonyOptions{})
	if err != nil {
		f.t.Fatal(err)
	}
	f.Approve(opened.ID, 2)
	f.Done(opened.ID)
	for _, m := range []*nodetest.Member{f.holder, f.other} {
		f.Eventually(m.Name+" pins the new operators", func() bool { return clustertest.Pinned(m.Node).Number == 2 })
	}
	f.sync()
	*f.row = before
}

func living(c *nodetest.Cluster) (ids []dkek.NodeID) {
	for _, m := range c.Members {
		if m.Node != nil {
			ids = append(ids, m.ID())
		}
	}
	return ids
}

// A reshare that cites a provision can use its approvals only once, and only if it is the
// reshare that the provision named.
func TestHolderChecksASuccessor(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id, _, target := replaceALostNode(t, c)
		provision, _ := c.Leader().View().Ceremony(id)
		info, err := c.Leader().Ceremony(t.Context(), id)
		if err != nil {
			t.Fatal(err)
		}
		successor, _ := c.Leader().View().Ceremony(info.Successor)
		again := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{Holders: living(c)}) // its row will be forged
		holder := c.Leader()
		c.Eventually("everybody has it", func() bool {
			for _, m := range c.Members {
				if m.Node != nil {
					if _, ok := m.View().Ceremony(again); !ok {
						return false
					}
				}
			}
			return true
		})
		for says, forge := range map[string]func(o *fsm.CeremonyRequest){
			"another reshare has already used them": func(*fsm.CeremonyRequest) {},
			"do not cover this reshare":             func(o *fsm.CeremonyRequest) { o.Plan.Threshold++ },
			"do not cover this reshare ":            func(o *fsm.CeremonyRequest) { o.Plan.Holders, o.Recipients = o.Plan.Holders[:2], o.Recipients[:2] },
			"do not cover this reshare  ":           func(o *fsm.CeremonyRequest) { o.Source.Hash[0] ^= 1 },
			"must not expire later":                 func(o *fsm.CeremonyRequest) { o.Expires += 1 + provision.Expires - o.Expires },
			"from other operators":                  func(o *fsm.CeremonyRequest) { o.Govern.Number++ },
			"request does not match":                func(o *fsm.CeremonyRequest) { o.Cites.Hash[0] ^= 1 },
		} {
			o, err := fsm.ParseCeremonyRequest(successor.Open)
			if err != nil {
				t.Fatal(err)
			}
			o.Ceremony, o.Opener = again, dkek.Holder{Node: target.ID(), Fingerprint: target.Fingerprint()}
			forge(o)
			forged, err := fsm.SignCeremonyRequest(clustertest.NodeSigner(target.Node), o)
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range c.Members {
				if m.Node != nil {
					row, _ := m.View().Ceremony(again)
					row.Open, row.Signature, row.Hash, row.Expires = forged.Open, forged.Signature, fsm.HashCeremonyRequest(forged.Open), o.Expires
					row.Cited, row.Approved = true, row.Opened
				}
			}
			sealed, err := askShare(t.Context(), target.Node, holder.ID(), "share.deal", again)
			if err == nil || len(sealed) > 0 || !strings.Contains(err.Error(), strings.TrimSpace(says)) {
				t.Errorf("%d bytes left the holder, and it said %v, want %q", len(sealed), err, says)
			}
		}
	})
}
