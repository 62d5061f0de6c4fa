package keys_test

import (
	"crypto"
	"crypto/sha256"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A leader can write anything into a node's state, as these tests do in place. That gets it no
// signature by a key whose rule the node has pinned.
func TestAForgedStateGetsNoSignature(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		r.create("free", hsm.ECDSAP256)
		r.create("other", hsm.ECDSAP256)
		other, _ := r.Leader().View().Key("other")
		otherVersion, _ := r.Leader().View().Version(other.ID, 1)
		m := r.Follower()
		id := r.pending(signText(t.Context(), m, "root", "a"))
		r.approve(id, 0)
		virtualtime.Sleep(5 * time.Second) // for the rule to be pinned
		refused := func(what, key, text, why string) {
			t.Helper()
			if err := signText(t.Context(), m, key, text); err == nil || !strings.Contains(err.Error(), why) {
				t.Errorf("%s: %v", what, err)
			}
		}
		inPlace := func(change func()) { synctest.Wait(); change() }
		digest := sha256.Sum256([]byte("a"))
		used := []dkek.Hash{(&fsm.UseInput{Digest: digest[:], Hash: "sha256", Scheme: "ecdsa"}).Sum()}

		row, _ := m.View().Ceremony(id)
		honest := *row
		inPlace(func() { row.Approved, row.Used = 1, used })
		refused("one approval called enough", "root", "a", "still needs 1 approval")
		stranger := nodetest.NewOperator("stranger")
		inPlace(func() { row.Approvals = append(row.Approvals[:1:1], approvalOf(t, stranger, row.Open)) })
		refused("an invented approver", "root", "a", "not an operator")
		inPlace(func() { row.Approvals = append(row.Approvals[:1:1], approvalOf(t, r.Operators[3], row.Open)) })
		refused("an operator who is no approver", "root", "a", "still needs 1 approval")
		inPlace(func() { *row = honest })

		rule := m.View().Rule("root")
		before := *rule
		inPlace(func() { rule.Rule = fsm.KeyRule{} })
		if err := signText(t.Context(), m, "root", "b"); err == nil {
			t.Error("signed after the rule was taken out")
		}
		inPlace(func() { *rule = before })

		root, _ := m.View().Key("root")
		free, _ := m.View().Key("free")
		of, _ := m.View().Version(root.ID, 1)
		synctest.Wait()
		to := clustertest.VersionToForge(m.View(), free.ID, 1)
		material := to.Material
		inPlace(func() { to.Material = of.Material })
		refused("the key under another name", "free", "a", "is a version of key root")
		inPlace(func() { to.Material.Blob, to.Material.Check = material.Blob, []byte{1} })
		refused("the same with a check added", "free", "a", "is a version of key root")
		inPlace(func() { to.Material, to.Material.Public = material, otherVersion.Material.Public })
		if _, err := clustertest.Use(t.Context(), m.Node,
			keys.Operation{Key: "free", Verb: node.Sign, Input: digest[:], Hash: crypto.SHA256, Here: true}); err == nil {
			t.Error("a key in the device is used under a row that names another key")
		}
		inPlace(func() { to.Material = material })

		if err := clustertest.ForgeUse(t.Context(), r.Leader().Node, m.ID(), dkek.Fingerprint{}, "root", digest[:]); !errors.Is(err, node.ErrNotHere) {
			t.Errorf("a forwarded use: %v", err)
		}
	})
}

// A leader that resets the count of an approval gets no more uses from a node, also after its restart.
func TestANodeCountsApprovedUsesItself(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		m, id := r.Follower(), fsm.CeremonyID{1}
		caller := local.Caller{Kind: local.CallerOperator, Fingerprint: r.Operators[3].Public().Fingerprint()}
		clustertest.NewBrowser(t, r.Cluster, r.Operators[3].Key).Send(m, "POST", "/v1/key/request", id.String(),
			[]byte(`{"key":"root","verb":"sign","count":2}`))
		r.approve(id, 0, 1)
		sign := func(text string) error {
			digest := sha256.Sum256([]byte(text))
			row, _ := m.View().Ceremony(id)
			if len(row.Used) > 0 {
				synctest.Wait()
				row.Used = []dkek.Hash{(&fsm.UseInput{Digest: digest[:], Hash: "sha256", Scheme: "ecdsa"}).Sum()}
			}
			_, err := clustertest.UseAs(t.Context(), m.Node, caller, keys.Operation{Key: "root", Verb: node.Sign, Input: digest[:], Hash: crypto.SHA256})
			return err
		}
		if err := errors.Join(sign("a"), sign("b")); err != nil {
			t.Fatal(err)
		}
		m.Restart()
		r.caughtUp()
		if err := sign("c"); err == nil || !strings.Contains(err.Error(), "performed all 2 key operations") {
			t.Error(err)
		}
	})
}

func approvalOf(t *testing.T, o *nodetest.Operator, open []byte) fsm.Approval {
	t.Helper()
	signature, err := fsm.SignMessage(o.Key, fsm.DomainApproval, open)
	if err != nil {
		t.Fatal(err)
	}
	return fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature}
}
