package keys_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member can change nothing with an order that no operator has signed for exactly this
// device, that has expired, or that was used before. It does not help either if the
// member makes the others believe that there are other operators.
func TestForgedOrdersAboutADevice(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		thief, victim := c.Leader(), c.Follower()
		operator, stranger := c.Operators[1], nodetest.NewOperator("stranger")
		for _, m := range c.Members {
			cluster, _ := m.View().Cluster()
			cluster.Operators.Operators = append(cluster.Operators.Operators, stranger.Public())
		}
		other := clustertest.Others(c, victim)[0]
		if other == thief {
			other = clustertest.Others(c, victim)[1]
		}
		plain := func(s *fsm.DeviceStatement) {}
		for name, forge := range map[string]struct {
			by     *nodetest.Operator
			domain fsm.Domain
			change func(s *fsm.DeviceStatement)
			want   fsm.Code
		}{
			"an operator whom only the log names": {stranger, fsm.DomainDevice, plain, fsm.NotAllowed},
			"a signature for something else":      {operator, fsm.DomainApproval, plain, fsm.NotAllowed},
			"another cluster":                     {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Cluster[0] ^= 1 }, fsm.Conflict},
			"another incarnation":                 {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Incarnation++ }, fsm.Conflict},
			"another node":                        {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Node = other.ID() }, fsm.Conflict},
			"another device":                      {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.DeviceSerial += "x" }, fsm.Conflict},
			"an object of another device": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Act, s.DeviceSerial = fsm.ActDelete, "x" },
				fsm.Conflict},
			"a delete under a name": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Act, s.Name = fsm.ActDelete, "x" },
				fsm.BadRequest},
			"a device of another kind": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.DeviceKind = "pkcs11" }, fsm.Conflict},
			"expired": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Expires = time.Now().UnixMilli() },
				fsm.Expired},
			"too long": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Expires += time.Hour.Milliseconds() },
				fsm.BadRequest},
			"an unknown act":   {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Act = "format" }, fsm.BadRequest},
			"a wipe of a slot": {operator, fsm.DomainDevice, func(s *fsm.DeviceStatement) { s.Slot = 1 }, fsm.BadRequest},
		} {
			s := clustertest.DeviceStatement(t, victim, fsm.ActWipe)
			forge.change(s)
			signed, err := fsm.SignStatement(forge.by.Key, forge.domain, s)
			if err != nil {
				t.Fatal(err)
			}
			by := fsm.Approval{Operator: forge.by.Public().Fingerprint(), Signature: signed.Signature}
			if err := sendOrder(t.Context(), thief.Node, victim.ID(), signed.Statement, by); !errors.Is(err, forge.want) {
				t.Errorf("%s: %v, want %s", name, err, forge.want)
			}
			if info, err := victim.Device.Info(t.Context()); err != nil || info.State != hsm.Ready {
				t.Fatalf("%s: the device is %s %v", name, info.State, err)
			}
		}
	})
}

// An operator's order is valid once, even after a restart, until it expires.
func TestOrderAboutADeviceCountsOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, front, victim := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Leader(), c.Follower()
		request := clustertest.WipeRequest(t, c.Operators[0], victim)
		clustertest.Decode[api.Ack](t, b.Post(front, "/v1/device/wipe", request))
		if info, err := victim.Device.Info(t.Context()); err != nil || info.State == hsm.Ready {
			t.Fatalf("the device was not wiped: %s %v", info.State, err)
		}
		id := clustertest.OpenProvision(t, victim, node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.WantCode(t, b.Post(front, "/v1/device/wipe", request), api.CodeExists)
		victim.Restart()
		c.Eventually("it is back", func() bool { return b.Get(front, "/v1/device?node="+victim.Name).Status == 200 })
		clustertest.WantCode(t, b.Post(front, "/v1/device/wipe", request), api.CodeExists)
		virtualtime.Sleep(20 * time.Minute)
		clustertest.WantCode(t, b.Post(front, "/v1/device/wipe", request), api.CodeExpired)
		if info, err := victim.Device.Info(t.Context()); err != nil || info.State != hsm.Ready {
			t.Errorf("the device is %s %v", info.State, err)
		}
		// The next order removes expired ones from the record.
		clustertest.Decode[api.Ack](t, b.Post(front, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], victim)))
		clustertest.WantCode(t, b.Post(front, "/v1/device/wipe", request), api.CodeExpired)
	})
}

// A device is erased only while it could be filled again. Here the share that would
// fill it is damaged.
func TestTheLastDeviceIsNotWipedWithoutShares(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, b := f.Members[0], clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		f.Create(m, "k", hsm.ECDSAP256)
		good := clustertest.ReadFile(m.Config.Memory, "shares/1-1")
		restart := func(share []byte, ok bool) {
			m.Close()
			clustertest.WriteFile(m.Config.Memory, "shares/1-1", share)
			m.Start()
			f.Leader()
			f.Eventually("its share is reported", func() bool {
				row, _ := m.View().Member(m.ID())
				return row.Share != nil && row.Share.OK == ok
			})
		}
		restart(good[:len(good)/2], false)
		clustertest.WantCode(t, b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, f.Operators[0], m)), api.CodeWrongState)
		f.CheckSign(m, "k")

		restart(good, true)
		clustertest.Decode[api.Ack](t, b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, f.Operators[0], m)))
		f.Provision(m)
		f.CheckSign(m, "k")
	})
}

// The log says that a device was wiped only if it was.
func TestAWipeThatFailsIsLoggedAsOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.LockedBuffer{}
		c := nodetest.StartWith(t, 1, nodetest.Options{Logger: slog.New(slog.NewTextHandler(log, nil))})
		m, b := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		const wiped = "the device was wiped"
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInitialise, Times: 1, Err: &hsm.Error{Op: "initialise", Err: hsm.ErrUnsupported}})
		if reply := b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], m)); reply.Status == 200 {
			t.Fatal("the wipe did not fail")
		}
		if said := string(log.Bytes()); strings.Contains(said, wiped) || !strings.Contains(said, "failed to wipe the device") {
			t.Errorf("after a wipe that failed, the log says:\n%s", said)
		}
		clustertest.Decode[api.Ack](t, b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], m)))
		if !strings.Contains(string(log.Bytes()), wiped) {
			t.Error("the log does not say that the device is wiped")
		}
	})
}

// It does not help that other devices have the DKEK and every key, because they do not
// let the DKEK out. Operators are not asked to approve a provision that could not end.
func TestADeviceIsNotWipedWhereTooFewCouldFillIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		target, blank := c.Members[0], c.Members[1]
		clustertest.Decode[api.Ack](t, b.Post(target, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], blank)))
		for _, m := range c.Members[1:] {
			m.Close()
			clustertest.WriteFile(m.Config.Memory, "shares/1-1", []byte("damaged"))
			m.Start()
			c.Leader()
			c.Eventually("its share is reported", func() bool {
				row, _ := target.View().Member(m.ID())
				return row.Share != nil && !row.Share.OK
			})
		}
		clustertest.WantCode(t, b.Post(target, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], target)), api.CodeWrongState)
		if info, err := target.Device.Info(t.Context()); err != nil || info.State != hsm.Ready {
			t.Errorf("the device is %s %v", info.State, err)
		}
		for _, of := range []*nodetest.Member{target, blank} {
			_, err := clustertest.CeremoniesOf(target.Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: of.ID()})
			if err == nil || !strings.Contains(err.Error(), "1 holder is available, but the threshold is 2") ||
				strings.Contains(strings.ReplaceAll(err.Error(), "do not wipe", ""), "wipe") {
				t.Errorf("a provision of %s that cannot end: %v", of.Name, err)
			}
		}
	})
}

// The connection of an operator is not enough either: a forged state could claim that it
// belongs to an operator.
func TestDeviceWantsASignature(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Members[0]
		s := clustertest.DeviceStatement(t, m, fsm.ActWipe)
		clustertest.WantCode(t, b.Post(m, "/v1/device/wipe", api.WipeRequest{Node: m.Name, Serial: s.DeviceSerial}), api.CodeBadRequest)
		clustertest.WantCode(t, b.Post(m, "/v1/device/aside", api.AsideRequest{Node: m.Name}), api.CodeBadRequest)
	})
}

// An operator who wipes a device through another node learns which command gives it the SO-PIN.
func TestAWipeNamesTheSOPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		front, victim := c.Leader(), c.Follower()
		victim.Close()
		victim.Config.Device.SOPIN = nil
		victim.Start()
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		c.Eventually("it is back", func() bool { return b.Get(front, "/v1/device?node="+victim.Name).Status == 200 })
		refused := b.Post(front, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], victim))
		clustertest.WantCode(t, refused, api.CodeWrongState)
		if !strings.Contains(string(refused.Body), "nodectl device enter so-pin") {
			t.Errorf("%s", refused.Body)
		}
	})
}

// sendOrder sends an operator's order about a device to the node of that device.
func sendOrder(ctx context.Context, n *node.Node, to dkek.NodeID, statement []byte, by fsm.Approval) error {
	return clustertest.LocalOf(n).CallMember(ctx, to, orders.Method, orders.Request{Statement: statement, By: by}, &struct{}{})
}

// A plan skips the provision of a device that is reported as ready.
func TestTheClusterKnowsOfAWipeWhenItEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		clustertest.AwaitDevices(c)
		m, b := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpTries, Flavour: hsmtest.Slow, Delay: time.Second, Times: -1})
		clustertest.Decode[api.Ack](t, b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], m)))
		if row, _ := m.View().Member(m.ID()); row.Device.State == string(hsm.Ready) {
			t.Error("the device is still reported as ready")
		}
	})
}
