package keys_test

import (
	"crypto"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// setPolicy changes key k with one operator's approval.
func setPolicy(c *nodetest.Cluster, edit fsm.KeyPolicyEdit) {
	c.T.Helper()
	opened, err := clustertest.OpenKeyPolicy(c.T.Context(), c.Leader().Node, "k", edit, node.CeremonyOptions{})
	clustertest.Must(c.T, err)
	c.Approve(opened.ID, 1)
	c.Done(opened.ID)
}

func onlyMembers(members ...*nodetest.Member) (edit fsm.KeyPolicyEdit) {
	for _, m := range members {
		row, _ := m.View().Member(m.ID())
		edit.Clients = append(edit.Clients, row.Fingerprint)
	}
	return edit
}

func wantAdvice(t *testing.T, err error, advice string) {
	t.Helper()
	if !errors.Is(err, fsm.WrongState) || !strings.Contains(clustertest.WithHint(err), advice) {
		t.Fatalf("want a refusal with %q: %v", advice, err)
	}
}

// wantWarning checks the warnings of a topic. An empty text wants none.
func wantWarning(c *nodetest.Cluster, topic api.Topic, text string) {
	c.T.Helper()
	if _, said := clustertest.StatusOn(c, c.Leader(), topic); !strings.Contains(said, text) || text == "" && said != "" {
		c.T.Errorf("the status says %q, want %q", said, text)
	}
}

func TestAKeyOutlivesAMemberThatItCountedOn(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		stays, leaves := c.Leader(), c.Follower()
		named := onlyMembers(leaves).Clients
		clustertest.Call(c, stays, api.KeyCreate, api.KeyCreateRequest{Name: "k", Type: string(hsm.ECDSAP256), Copies: 3}, new(api.Key))
		setPolicy(c, fsm.KeyPolicyEdit{Clients: named})
		clustertest.RotateKey(c, leaves)
		wantWarning(c, api.TopicKeyClients, "")
		clustertest.Call(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: leaves.Name}, new(api.Ack))
		leaves.Crash()

		wantWarning(c, api.TopicKeyClients, "nobody can use key k")
		setPolicy(c, fsm.KeyPolicyEdit{AddClients: onlyMembers(stays).Clients})
		wantWarning(c, api.TopicKeyClients, "--remove-client "+named[0].String())
		setPolicy(c, fsm.KeyPolicyEdit{RemoveClients: named})
		wantWarning(c, api.TopicKeyClients, "")

		wantWarning(c, api.TopicCopies, "nodectl key set")
		_, err := stays.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		wantAdvice(t, err, "nodectl key set k --copies 2")
		setPolicy(c, fsm.KeyPolicyEdit{Copies: new(2)})
		_, err = stays.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		wantWarning(c, api.TopicCopies, "")
		clustertest.CheckSignAt(t, stays, "k")
	})
}

func TestAChangedPolicyHoldsAtANewMemberAndAfterARekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		named := c.Leader()
		clustertest.MakeKey(t, named, "k")
		clustertest.RekeyStep(c)
		setPolicy(c, onlyMembers(named))
		clustertest.RekeyUpTo(c, api.RekeyRetire)
		clustertest.CheckSignAt(t, named, "k")
		key, err := c.Add().Key(t.Context(), "k")
		clustertest.Must(t, err)
		if _, err := key.Sign(nil, make([]byte, 32), crypto.SHA256); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("a member that is not named: %v", err)
		}
	})
}

// The backup is from before the change of the policy, and before the rule.
func TestARestoreTakesBackAPolicyButNotItsApprovers(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		r := ruled{nodetest.StartWith(t, 3, nodetest.Options{Operators: 4}), t}
		r.create("k", hsm.ECDSAP256)
		file, edit := clustertest.Backup(t, r.Cluster), fsm.KeyPolicyEdit{Clients: []dkek.Fingerprint{{1}}}
		setPolicy(r.Cluster, edit)
		r.setRule("k")
		virtualtime.Sleep(5 * time.Second)
		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		opened, err := clustertest.OpenKeyPolicy(t.Context(), r.Leader().Node, "k", edit, node.CeremonyOptions{})
		clustertest.Must(t, err)
		r.Approve(opened.ID, 1)
		if key, _ := r.Leader().View().Key("k"); opened.Terms.Rule == nil || key.Policy.Clients != nil {
			t.Errorf("the ceremony names the rule %v, and the key the clients %v", opened.Terms.Rule, key.Policy.Clients)
		}
	})
}

func TestALogKeyStaysWithEveryMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) { m.Config.LogKeys = []string{"k"} }})
		clustertest.MakeKey(t, c.Leader(), "k")
		_, err := clustertest.OpenKeyPolicy(t.Context(), c.Leader().Node, "k", onlyMembers(c.Members[:2]...), node.CeremonyOptions{})
		wantAdvice(t, err, c.Members[2].Name+" could not restart")
		setPolicy(c, onlyMembers(c.Members...))
	})
}

func TestAScheduleGoesOnAfterTheNewestVersionIsDestroyed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startScheduled(t)
		s.after(24 * time.Hour)
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), s.Leader().Node, "k@2", time.Second))
		s.after(25 * time.Hour)
		wantWarning(s.Cluster, api.TopicRotation, "the newest version is deleted: k.")
		_, err := s.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		wantWarning(s.Cluster, api.TopicRotation, "")
		if n := s.after(24 * time.Hour); n != 4 {
			t.Errorf("version %d a period after version 3", n)
		}
	})
}

func TestAdviceAboutKeysAtCommandVersion10(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.StartWith(t, 1, nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(10) }}).Leader()
		rotate := func() error { _, err := m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); return err }
		clustertest.MakeKey(t, m, "k")
		clustertest.Must(t, rotate())
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), m.Node, "k@2", time.Hour))
		wantAdvice(t, rotate(), "nodectl key undelete k@2")
		clustertest.Must(t, clustertest.ErrOf(m.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "k@2"})))
		clustertest.Must(t, rotate())
		_, err := clustertest.OpenKeyPolicy(t.Context(), m.Node, "k", onlyMembers(m), node.CeremonyOptions{})
		wantAdvice(t, err, "nodectl cluster upgrade")
		_, err = m.CreateKey(t.Context(), node.KeySpec{Name: "hasCapitals", Type: hsm.AES256})
		wantAdvice(t, err, "nodectl cluster upgrade")
	})
}
