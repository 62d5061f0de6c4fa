//go:build faults

package faults

import (
	"crypto/ed25519"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// addressStatement, signedAddress and addressList are the call member.addresses of
// transport/DESIGN.md.
type addressStatement struct {
	Cluster dkek.ClusterID `cbor:"1,keyasint"`
	Node    dkek.NodeID    `cbor:"2,keyasint"`
	Addr    string         `cbor:"3,keyasint"`
	Number  uint64         `cbor:"4,keyasint"`
}

type signedAddress struct {
	Signed fsm.Signed `cbor:"1,keyasint"`
	Public []byte     `cbor:"2,keyasint"`
}

type addressList struct {
	Said []signedAddress `cbor:"1,keyasint"`
}

// elsewhere says that another member has moved, which no member believes. They do believe a
// member about its own move.
func (l *liar) elsewhere() {
	cluster, _ := l.genuine.Cluster()
	victim, _ := l.honest[1].NodeKey()
	const addr = "elsewhere.example:1"
	says := func(node dkek.NodeID, by, shown ed25519.PrivateKey, addr string) bool {
		signed, err := fsm.SignStatement(by, fsm.DomainAddress, &addressStatement{cluster.ID, node, addr, 1 << 62})
		if err != nil {
			l.T.Fatal(err)
		}
		var answer addressList
		if err := l.Call(l.T.Context(), l.honest[0], "member.addresses", addressList{[]signedAddress{{signed, spki(l.T, shown)}}}, &answer); err != nil {
			l.T.Fatal(err)
		}
		return slices.ContainsFunc(answer.Said, func(s signedAddress) bool {
			var is addressStatement
			return s.Signed.DecodeUnverified(&is) == nil && is.Node == node && is.Addr == addr
		})
	}
	_, victims := l.honest[1].NodeKey()
	for what, key := range map[string][2]ed25519.PrivateKey{
		"its own key": {l.Key, l.Key}, "a stranger's key": {l.stranger, l.stranger}, "the member's name": {l.Key, victims},
	} {
		if says(victim, key[0], key[1], addr) {
			l.T.Errorf("a member was believed that said, under %s, where another one is", what)
		}
	}
	if !says(l.ID, l.Key, l.Key, l.addr) {
		l.T.Error("a member is not believed where it is itself")
	}
}
