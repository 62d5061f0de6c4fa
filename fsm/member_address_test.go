package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// A member's address is its own. From command version 5 on, another node can have it after
// the member was removed: to join there, or to move there.
func TestAddressOfARemovedMember(t *testing.T) {
	for _, version := range []uint64{4, 5} {
		l := readyAt(t, version, 5)
		a, b, c, d := l.nodes[0], l.nodes[1], l.nodes[2], l.nodes[3]
		l.refused(fsm.Exists, b, b, &fsm.MemberAddress{Node: b.id, Addr: c.address()})
		for _, gone := range []person{c, d} {
			l.must(l.alice, a, &fsm.MemberRemove{Node: gone.id})
		}
		move := &fsm.MemberAddress{Node: b.id, Addr: c.address()}
		again := newPerson("node-y")
		again.name = d.name // its address follows from its name
		back := l.joinCommand(again)
		if version < 5 {
			l.refused(fsm.Exists, b, b, move)
			l.refused(fsm.Exists, a, a, back)
			continue
		}
		l.self(b, move)
		l.self(a, back)
		for _, taken := range []string{c.address(), d.address()} {
			l.refused(fsm.Exists, a, a, &fsm.MemberAddress{Node: a.id, Addr: taken})
		}
	}
}
