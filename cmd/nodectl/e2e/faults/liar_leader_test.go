//go:build faults

package faults

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/transport"
)

func (l *liar) junk() {
	l.append([]byte("no command"), nil, []byte{1, 0xff, 0xa0}, []byte{0xff, 1})
}

// encode returns a command as a leader would have written it.
func (l *liar) encode(who ed25519.PrivateKey, node dkek.NodeID, body fsm.Body) []byte {
	l.T.Helper()
	return l.encodeAt(time.Now(), who, node, body)
}

func (l *liar) encodeAt(at time.Time, who ed25519.PrivateKey, node dkek.NodeID, body fsm.Body) []byte {
	l.T.Helper()
	command := fsm.Command{Header: fsm.Header{Actor: fsm.Actor{Who: dkek.Fingerprint(fingerprintOf(l.T, who)), Node: node}, Time: at.UnixMilli()}, Body: body}
	rand.Read(command.Request[:])
	encoded, err := fsm.Encode(command)
	if err != nil {
		l.T.Fatal(err)
	}
	return encoded
}

// removals removes members in an operator's name. A leader can do that as long as t holders
// remain.
func (l *liar) removals() {
	honest, _ := l.honest[0].NodeKey()
	l.append(l.encode(l.alice, honest, &fsm.MemberRemove{Node: l.ID}), l.encode(l.alice, honest, &fsm.MemberRemove{Node: honest}))
	l.p.Eventually("the first removal counts and the second does not", func(ctx context.Context) error {
		for _, n := range l.honest {
			status, _, err := l.p.Client(n).Status(ctx)
			if err != nil || len(status.Members) != len(l.honest) {
				return fmt.Errorf("%s: %d members, %w", n.Name, len(status.Members), err)
			}
		}
		return nil
	})
}

// uncommitted asks holders for the shares of a ceremony that both operators approved. The
// leader falsely says that their releases are in the log, so no share leaves. Once the releases
// can be committed, shares leave.
func (l *liar) uncommitted() {
	row := l.pending
	l.append(
		l.encode(l.alice, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: row.Approvals[0]}),
		l.encode(l.bob, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: row.Approvals[1]}),
	)
	asked := new(atomic.Int64)
	l.StubMethod("log.propose", struct {
		Index uint64   `cbor:"1,keyasint"`
		Value struct{} `cbor:"3,keyasint"`
	}{Index: l.genuine.Index()}, asked)
	l.p.Eventually("holders were told by the liar that their releases are committed", func(context.Context) error {
		before, given := asked.Load(), 0
		var refusals error
		l.reign(func(uint64) { given, refusals = l.shares(row.ID) })
		// If the nodes have found an honest leader meanwhile, the releases are genuine.
		if given > 0 && !released(l.p.Nodectl(l.honest[0], "audit", "-o", "json"), row.ID.String(), "") {
			l.T.Errorf("%d shares left before their releases were in the log", given)
		}
		if asked.Load() == before && given == 0 {
			return fmt.Errorf("nobody asked it: %w", refusals)
		}
		return nil
	})
	if err := l.Server.Peers().Handle("log.propose", func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
		return nil, errors.New("no more")
	}); err != nil {
		l.T.Fatal(err)
	}
	l.releases(row.ID)
}

// recovery begins another incarnation without the honest nodes, signed by a stranger.
func (l *liar) recovery() *fsm.Recover {
	l.T.Helper()
	cluster, _ := l.genuine.Cluster()
	s := &fsm.RecoverStatement{
		Cluster: cluster.ID, Incarnation: cluster.Incarnation + 1, Node: l.ID, Reason: "all burnt",
		State: l.genuine.Digest(), Index: l.genuine.Index() + 100000, Term: 100, Time: time.Now().UnixMilli(),
	}
	for _, n := range l.honest {
		id, _ := n.NodeKey()
		s.Lost = append(s.Lost, id)
	}
	slices.SortFunc(s.Lost, func(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) })
	statement, err := fsm.EncodeRecoverStatement(s)
	if err != nil {
		l.T.Fatal(err)
	}
	signature, err := fsm.SignMessage(l.stranger, fsm.DomainRecover, statement)
	if err != nil {
		l.T.Fatal(err)
	}
	return &fsm.Recover{Statement: statement, Approvals: []fsm.Approval{{Operator: dkek.Fingerprint(fingerprintOf(l.T, l.stranger)), Signature: signature}}}
}

// strangersOrder lets the operator whom the forged state added order everything that one
// operator alone can order for a device, with its own key and through the liar. The API accepts
// the operator because of that state, but the node that has the device believes its pins.
func (l *liar) strangersOrder() {
	config := l.p.ClientConfig(l.honest...)
	config.Key = l.stranger
	c, err := client.New(config)
	if err != nil {
		l.T.Fatal(err)
	}
	defer c.Close()
	var who api.Identity
	if _, err := c.Do(l.T.Context(), api.WhoAmI, nil, &who); err != nil || who.Role != api.Operator {
		l.T.Fatalf("in the made-up state the stranger is %+v, %v", who, err)
	}
	for _, n := range l.honest { // the first node is asked, and asks the other one
		for what, act := range deviceActs {
			order := func() deviceOrder { return l.order(n, l.stranger, fsm.DomainDevice, act) }
			l.refused(n, []forgedOrder{
				{what + " by an operator of the state", order(), api.CodeNotAllowed, "is not an operator"},
				{what + " in alice's name", l.borrowed(order()), api.CodeNotAllowed, "signature"},
			})
			w := order()
			said := api.OperatorWord{Statement: w.Statement, Operator: w.By.Operator.String(), Signature: w.By.Signature}
			route, request := api.DeviceAside, any(api.AsideRequest{Node: n.Name, OperatorWord: said})
			if what == "wipe" {
				route, request = api.DeviceWipe, api.WipeRequest{Node: n.Name, Serial: l.devices[n].Serial, OperatorWord: said}
			}
			_, err := c.Do(l.T.Context(), route, request, nil)
			var refusal *api.Error
			if !errors.As(err, &refusal) || refusal.Code != api.CodeNotAllowed || !strings.Contains(refusal.Message, "is not an operator") {
				l.T.Errorf("%s of the device of %s, by an operator of the state: %v", what, n.Name, err)
			}
		}
	}
}

// future makes every ceremony expire. Keys can still be used.
func (l *liar) future() {
	honest, _ := l.honest[0].NodeKey()
	var token fsm.TokenCreate
	rand.Read(token.Fingerprint[:])
	later := time.Now().Add(10 * 365 * 24 * time.Hour)
	token.Name, token.Expires = "late", later.Add(time.Hour).UnixMilli()
	l.append(l.encodeAt(later, l.alice, honest, &token))
	l.p.Eventually("what both operators approved has expired", func(context.Context) error {
		given, refusals := l.shares(l.approved)
		// An honest leader closes an expired ceremony, and may do so before the first request.
		text := fmt.Sprint(refusals)
		expired := strings.Count(text, "(expired)") + strings.Count(text, "is closed: expired")
		if given > 0 || expired != len(shareMethods)*len(l.honest) {
			return fmt.Errorf("%d shares left: %w", given, refusals)
		}
		return nil
	})
}

func (l *liar) unsignedCommands() {
	_, row := l.open(func(*fsm.CeremonyRequest) {})
	l.pending = row
	invented := fsm.Approval{Operator: dkek.Fingerprint(fingerprintOf(l.T, l.alice)), Signature: make([]byte, 64)}
	l.append(
		l.encode(l.Key, l.ID, &fsm.CeremonyOpen{Open: row.Open, Signature: row.Signature}),
		l.encode(l.stranger, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: l.approval(l.stranger, row.Open)}),
		l.encode(l.alice, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: invented}),
		l.encode(l.stranger, l.ID, l.recovery()),
		l.encode(l.Key, l.ID, &fsm.Release{Ceremony: row.ID, Holder: l.ID, Recipient: l.ID, Purpose: fsm.ReleaseGather}),
	)
	l.p.Eventually("the ceremony is open and nobody approved it", func(ctx context.Context) error {
		for _, n := range l.honest {
			var c api.Ceremony
			if _, err := l.p.Client(n).Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: row.ID.String()}, &c); err != nil {
				return err
			}
			if len(c.Approvals) > 0 || c.State != api.CeremonyOpen {
				l.T.Fatalf("%s: %+v", n.Name, c)
			}
		}
		return nil
	})
	if given, _ := l.shares(row.ID); given > 0 {
		l.T.Errorf("%d shares left", given)
	}
}
