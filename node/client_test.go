package node_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestTheClientInProcessHasAMembersPermissions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), nodetest.Start(t, 1).Leader()
		for _, route := range []string{
			api.ClientAdd, api.ClientSet, api.ClientRemove, api.ClientLimit, api.ClientUnlimit, api.MemberRemove,
			api.TokenCreate, api.TokenRemove, api.PlanPost, api.OperatorAccept, api.KeyDestroyExcept, api.DeviceRetire,
			api.ClusterResetTime, api.EscrowCollect, api.RestoreEvidence, api.RestoreSwitch,
		} {
			if _, err := m.Client().Do(ctx, route, nil, nil); !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
				t.Errorf("%s: %v", route, err)
			}
		}
		if _, err := m.Client().DeviceWipe(ctx, api.WipeRequest{Node: m.Name}); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
			t.Errorf("a wipe without an operator's order: %v", err)
		}

		for name, owner := range map[string]dkek.Fingerprint{"own": m.Fingerprint(), "theirs": {1}} {
			_, err := m.CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.AES256, Clients: []dkek.Fingerprint{owner}})
			clustertest.Must(t, err)
			if _, err := m.Encrypt(ctx, name, nil, nil); errors.Is(err, fsm.NotAllowed) != (name == "theirs") {
				t.Errorf("encrypt with %s: %v", name, err)
			}
		}
		if identity, err := m.Client().WhoAmI(ctx); err != nil || identity.Fingerprint != m.Fingerprint().String() {
			t.Errorf("identity: %+v, %v", identity, err)
		}
	})
}

func TestTheClientInProcessIsAuditedAsItsMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		ctx, m := t.Context(), c.Follower()
		clustertest.MakeKey(t, m, "k")
		_, err := m.Client().KeyDisable(ctx, api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		var actions []string
		for record := range m.View().Audit(0) {
			if record.Target == "k" || record.Target == "k@1" {
				actions = append(actions, record.Action)
				if record.Actor != (fsm.Actor{Who: m.Fingerprint(), Node: m.ID()}) {
					t.Errorf("%s is attributed to %+v", record.Action, record.Actor)
				}
			}
		}
		if len(actions) < 2 {
			t.Errorf("records: %v", actions)
		}
	})
}

// No route that reads may panic in process, where a request has no connection.
func TestTheClientInProcessReads(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), nodetest.Start(t, 1).Leader()
		allowed := []api.Code{api.CodeBadRequest, api.CodeNotFound, api.CodeForbidden}
		for _, route := range api.Routes() {
			if route.Method != "GET" {
				continue
			}
			_, err := m.Client().Do(ctx, route.Name, nil, nil)
			if refusal, ok := errors.AsType[*api.Error](err); err != nil && (!ok || !slices.Contains(allowed, refusal.Code)) {
				t.Errorf("%s: %v", route.Name, err)
			}
		}
		if status, _, err := m.Client().Status(ctx); err != nil || status.Node.Name != m.Name {
			t.Errorf("status: %v", err)
		}
		if _, err := m.Client().Do(ctx, api.KeyShow, "k", nil); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
			t.Errorf("a request of another type: %v", err)
		}
	})
}

func TestTheClientInProcessUsesKeysWithoutAQuorum(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		ctx, m := t.Context(), f.Follower()
		f.Create(m, "aes", hsm.AES256)
		f.Create(m, "ec", hsm.ECDSAP256)
		f.Network.Isolate(m.Host)
		virtualtime.Sleep(time.Minute)

		began := time.Now()
		f.CheckSign(m, "ec")
		sealed, err := m.Encrypt(ctx, "aes", []byte("row"), nil)
		clustertest.Must(t, err)
		if plain, err := m.Decrypt(ctx, "aes", sealed.Ciphertext, nil); string(plain) != "row" || time.Since(began) > 0 {
			t.Errorf("decrypted %q after %v: %v", plain, time.Since(began), err)
		}
	})
}

func TestTheClientInProcessUsesTheLogKeyBeforeTheLogOpens(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		sealed, err := g.leader().node.Client().Encrypt(t.Context(), "log", []byte("entry"), nil)
		clustertest.Must(t, err)
		g.kill(g.members...)
		opened := 0
		g.opened = func(n *node.Node) {
			opened++
			plain, err := n.Client().Decrypt(t.Context(), "log", sealed.Ciphertext, nil)
			if string(plain) != "entry" {
				t.Errorf("decrypted %q: %v", plain, err)
			}
		}
		for _, p := range g.members {
			g.start(p, true)
		}
		if opened != len(g.members) {
			t.Errorf("%d nodes were checked", opened)
		}
	})
}

func TestTheClientInProcessAppliesARetryOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Leader()
		clustertest.MakeKey(t, m, "k")
		ctx := client.WithRequestID(t.Context(), clustertest.RequestID(1))
		for range 2 {
			if key, err := m.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"}); err != nil || key.Newest != 2 {
				t.Errorf("the newest version is %d: %v", key.Newest, err)
			}
		}
	})
}

func TestOnlyItsContextEndsAWaitOfTheClientInProcess(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Leader()
		f.Create(m, "k", hsm.ECDSAP256)
		rule, err := clustertest.OpenKeyRule(t.Context(), m.Node, "k", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)

		const patience = 5 * time.Minute
		began := time.Now()
		ctx, cancel := context.WithTimeout(client.WithApproval(t.Context(), client.Approval{Wait: true}), patience)
		defer cancel()
		if _, err := m.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"}); err == nil || time.Since(began) < patience {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

func TestTheClientInProcessNamesItsNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Leader()
		if _, answer, err := m.Client().Status(t.Context()); err != nil || answer.Node != m.ID().String() {
			t.Errorf("%+v, %v", answer, err)
		}
	})
}

func TestCreateKeyRejectsAnInvalidSchedule(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Leader()
		for _, every := range []time.Duration{-time.Second, -1, 1, time.Hour - 1} {
			_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.AES256, RotateEvery: every})
			if !errors.Is(err, fsm.BadRequest) {
				t.Errorf("%v: %v", every, err)
			}
		}
	})
}
