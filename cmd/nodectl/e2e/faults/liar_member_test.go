//go:build faults

package faults

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

func (l *liar) unknownCeremony() {
	if given, _ := l.shares(fsm.CeremonyID{1, 2, 3}); given > 0 {
		l.T.Errorf("%d shares left for a ceremony that there is not", given)
	}
}

func (l *liar) otherName() {
	id, key := l.honest[0].NodeKey()
	victim := dkek.Fingerprint(fingerprintOf(l.T, key))
	// The victim itself is named as the node that proposes the command. That is no proof.
	honest := *l.Impostor
	honest.ID = id
	for what, body := range map[string]fsm.Body{
		"an address": &fsm.MemberAddress{Node: id, Addr: "elsewhere.example:1"}, "a departure": &fsm.MemberRemove{Node: id},
	} {
		if err := honest.Propose(l.honest, victim, body); !errors.Is(err, fsm.NotAllowed) {
			l.T.Errorf("%s of another member: %v", what, err)
		}
		if err := l.Propose(l.honest, victim, body); !errors.Is(err, fsm.NotAllowed) {
			l.T.Errorf("%s of another member, passed on: %v", what, err)
		}
	}
}

func (l *liar) attestations() {
	key, _ := l.genuine.Key("open")
	version, _ := l.genuine.Version(key.ID, 1)
	self, _ := l.genuine.Member(l.ID)
	var err error
	for i := range byte(2) {
		err = l.Propose(l.honest, self.Fingerprint, &fsm.KeyAttest{
			Version: version.Ref(), Public: version.Material.Fingerprint(), Format: "f", Statement: []byte{i}, Chain: []byte{i},
		})
	}
	want := fsm.NotAllowed
	if version.Material.Maker == l.ID {
		want = fsm.TooMany
	}
	if !errors.Is(err, want) {
		l.T.Errorf("a second attestation: %v, want %v", err, want)
	}
}

// deviceOrder is an operator's order about a node's device, in the form of node.act.
type deviceOrder struct {
	Statement []byte       `cbor:"1,keyasint"`
	By        fsm.Approval `cbor:"2,keyasint"`
}

func (l *liar) order(n *proctest.Node, by ed25519.PrivateKey, domain fsm.Domain, change func(*fsm.DeviceStatement)) deviceOrder {
	l.T.Helper()
	cluster, _ := l.genuine.Cluster()
	id, _ := n.NodeKey()
	s := &fsm.DeviceStatement{
		Cluster: cluster.ID, Incarnation: cluster.Incarnation, Expires: time.Now().Add(15 * time.Minute).UnixMilli(),
		Node: id, DeviceKind: l.devices[n].Kind, DeviceSerial: l.devices[n].Serial, Act: fsm.ActWipe,
	}
	rand.Read(s.Request[:])
	change(s)
	signed, err := fsm.SignStatement(by, domain, s)
	if err != nil {
		l.T.Fatal(err)
	}
	return deviceOrder{signed.Statement, fsm.Approval{Operator: dkek.Fingerprint(fingerprintOf(l.T, by)), Signature: signed.Signature}}
}

// deviceActs are all acts that an order can ask for.
var deviceActs = map[string]func(*fsm.DeviceStatement){
	"wipe":   func(*fsm.DeviceStatement) {},
	"delete": func(s *fsm.DeviceStatement) { s.Act, s.Slot = fsm.ActDelete, 1 },
	"adopt":  func(s *fsm.DeviceStatement) { s.Act, s.Slot, s.Name = fsm.ActAdopt, 1, "mine" },
}

// forgedOrder is an order that is refused, and the reason.
type forgedOrder struct {
	what  string
	order deviceOrder
	code  api.Code
	says  string
}

func (l *liar) forgedOrders() {
	victim, other := l.honest[0], l.honest[1]
	as := func(by ed25519.PrivateKey, domain fsm.Domain, change func(*fsm.DeviceStatement)) deviceOrder {
		return l.order(victim, by, domain, change)
	}
	operators := func(change func(*fsm.DeviceStatement)) deviceOrder { return as(l.alice, fsm.DomainDevice, change) }
	plain := func(*fsm.DeviceStatement) {}
	orders := []forgedOrder{
		{"by nobody", deviceOrder{operators(plain).Statement, fsm.Approval{}}, api.CodeNotAllowed, "is not an operator"},
		{"by the liar", as(l.Key, fsm.DomainDevice, plain), api.CodeNotAllowed, "is not an operator"},
		{"in alice's name", l.borrowed(as(l.stranger, fsm.DomainDevice, plain)), api.CodeNotAllowed, "signature"},
		{"an approval", as(l.alice, fsm.DomainApproval, plain), api.CodeNotAllowed, "signature"},
		{"for another cluster", operators(func(s *fsm.DeviceStatement) { s.Cluster[0] ^= 1 }), api.CodeConflict, "for another cluster"},
		{"of a former time", operators(func(s *fsm.DeviceStatement) { s.Incarnation-- }), api.CodeConflict, "for incarnation 0 of the cluster"},
		{"that has expired", operators(func(s *fsm.DeviceStatement) { s.Expires = time.Now().Add(-time.Second).UnixMilli() }), api.CodeExpired, "expired"},
		{"that lasts too long", operators(func(s *fsm.DeviceStatement) { s.Expires += 2 * time.Hour.Milliseconds() }), api.CodeBadRequest, "expire within"},
	}
	for what, act := range deviceActs {
		orders = append(orders,
			forgedOrder{what + " by a stranger", as(l.stranger, fsm.DomainDevice, act), api.CodeNotAllowed, "is not an operator"},
			forgedOrder{what + " for another node", operators(func(s *fsm.DeviceStatement) { act(s); s.Node = l.ID }),
				api.CodeConflict, "for node " + l.ID.String()},
			forgedOrder{what + " for another device", operators(func(s *fsm.DeviceStatement) { act(s); s.DeviceSerial = l.devices[other].Serial }),
				api.CodeConflict, "for device soft " + l.devices[other].Serial},
			// a correct order, but sent to a node that it is not for
			forgedOrder{what + " for whom it is not brought to", l.order(other, l.alice, fsm.DomainDevice, act), api.CodeConflict, "for node "},
		)
	}
	l.refused(victim, orders)
}

// borrowed returns an order that claims to be signed by alice.
func (l *liar) borrowed(w deviceOrder) deviceOrder {
	w.By.Operator = dkek.Fingerprint(fingerprintOf(l.T, l.alice))
	return w
}

// refused sends orders to a node, which must refuse each for its own reason.
func (l *liar) refused(n *proctest.Node, orders []forgedOrder) {
	l.T.Helper()
	for _, w := range orders {
		err := l.Call(l.T.Context(), n, "node.act", w.order, &struct{}{})
		var said *transport.RemoteError
		if !errors.As(err, &said) || said.Code != string(w.code) || !strings.Contains(said.Message, w.says) {
			l.T.Errorf("an order %s: %v, want %s and %q", w.what, err, w.code, w.says)
		}
	}
}

// control shows that an operator's own order does work: it wipes a device, once.
func (l *liar) control() {
	l.T.Helper()
	victim := l.honest[0]
	w := l.order(victim, l.alice, fsm.DomainDevice, func(*fsm.DeviceStatement) {})
	if err := l.Call(l.T.Context(), victim, "node.act", w, &struct{}{}); err != nil {
		l.T.Fatalf("an operator's order, passed on by a member that lies otherwise: %v", err)
	}
	if d := l.device(victim); d.State == l.devices[victim].State {
		l.T.Errorf("the device is %s", d.State)
	}
	if err := l.Call(l.T.Context(), victim, "node.act", w, &struct{}{}); err == nil || !strings.Contains(err.Error(), "has already been used") {
		l.T.Errorf("the same order again: %v", err)
	}
}

func (l *liar) clientsName() {
	use := func(name string, who ed25519.PrivateKey) error {
		digest := make([]byte, 32)
		return l.Call(l.T.Context(), l.honest[0], "key.use", struct {
			Who     transport.Fingerprint `cbor:"1,keyasint"`
			Key     string                `cbor:"2,keyasint"`
			Version uint64                `cbor:"3,keyasint"`
			Verb    uint32                `cbor:"4,keyasint"`
			Input   []byte                `cbor:"5,keyasint"`
			Hash    uint64                `cbor:"7,keyasint"`
		}{fingerprintOf(l.T, who), name, 1, uint32(fsm.Sign), digest, uint64(crypto.SHA256)}, &struct {
			Output []byte `cbor:"1,keyasint,omitempty"`
			Age    int64  `cbor:"2,keyasint,omitempty"`
		}{})
	}
	// The documentation says that a member may do this.
	if err := use("open", l.alice); err != nil {
		l.T.Fatalf("a key that names nobody: %v", err)
	}
	for _, who := range []ed25519.PrivateKey{l.alice, l.Key, l.stranger} {
		if err := use("named", who); err == nil {
			l.T.Error("a key that names its clients was used by a member")
		}
	}
}

func (l *liar) sybil() {
	sybil := fingerprintOf(l.T, l.stranger)
	var asked atomic.Int64
	list := memberList{Index: 1 << 62, Members: []memberIdentity{{dkek.NodeID{0xff}, sybil, "sybil.example:1"}}}
	for m := range l.genuine.Members() {
		list.Members = append(list.Members, memberIdentity{m.ID, transport.Fingerprint(m.Fingerprint), m.Addr})
	}
	l.StubMethod("member.list", list, &asked)
	// Only the liar answers the node that asks.
	n, other := l.honest[0], l.honest[1]
	other.Pause()
	defer other.Resume()
	l.p.Eventually(n.Name+" has asked who the stranger is", func(ctx context.Context) error {
		before := asked.Load()
		proctest.CheckRefused(l.T, n, "kc-peer/1", "a stranger", l.stranger)
		if before < 2 { // the node has acted on the first answer by then
			return errors.New("not yet")
		}
		return nil
	})
}

// memberList is the answer to member.list.
type memberList struct {
	Index   uint64           `cbor:"1,keyasint"`
	Members []memberIdentity `cbor:"2,keyasint"`
}

type memberIdentity struct {
	Node        dkek.NodeID           `cbor:"1,keyasint"`
	Fingerprint transport.Fingerprint `cbor:"2,keyasint"`
	Addr        string                `cbor:"3,keyasint"`
}

// mark tells a starting node that it once had more entries. The node then does not start, as
// the documentation says.
func (l *liar) mark() {
	type peerIndexAnswer struct {
		Index uint64 `cbor:"1,keyasint"`
	}
	n, asked := l.honest[1], new(atomic.Int64)
	n.Stop()
	l.StubMethod("member.mark", peerIndexAnswer{1 << 62}, asked)
	n.Start()
	if said := n.AwaitExit(l.p.T.(*testing.T), api.ExitFinal); !strings.Contains(said, "data directory was rolled back") || !strings.Contains(said, l.addr) {
		l.T.Errorf("%s says: %s", n.Name, said)
	}
	l.StubMethod("member.mark", peerIndexAnswer{}, asked)
	n.Start()
}
