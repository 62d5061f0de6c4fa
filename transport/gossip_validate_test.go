package transport_test

import (
	"bytes"
	"compress/lzw"
	"crypto/tls"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-msgpack/v2/codec"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/transport"
)

// The kinds of memberlist's messages, as they are on the wire.
const (
	kindPing = iota
	_
	_
	_
	_
	kindDead
	kindState
	kindCompound
	kindUser
	kindCompressed
)

// message returns a message of memberlist's: its kind, and values that follow each other.
func message(t *testing.T, kind byte, values ...any) []byte {
	t.Helper()
	out := bytes.NewBuffer([]byte{kind})
	for _, value := range values {
		if err := codec.NewEncoder(out, &codec.MsgpackHandle{}).Encode(value); err != nil {
			t.Fatal(err)
		}
	}
	return out.Bytes()
}

type fields map[string]any

// state returns one member's row in an exchange of state, with so many protocol versions.
func state(versions int) fields {
	return fields{"Name": "ghost", "Addr": make([]byte, 16), "Port": 7400, "Incarnation": 1, "State": 0, "Vsn": []byte{1, 5, 2, 0, 0, 0, 0}[:versions]}
}

// speak opens a gossip connection from node 1 to node 0, and writes its kind and then sent.
func (g *gossips) speak(kind byte, sent []byte) *tls.Conn {
	t, r := g.rig.t, g.rig
	t.Helper()
	conn, err := r.dialTLS(r.hosts[1], r.addrs[0], "kc-gossip/1", r.identities[1])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.Write(append([]byte{kind}, sent...)) // it fails where the node has already hung up
	return conn
}

// A member can send what memberlist 0.6.0 does not survive: an index beyond the end of a slice, or
// an allocation of any size. Both end the process.
func TestGossipSurvivesAnyMember(t *testing.T) {
	announced := []byte{0x81, 0xdb, 0x04, 0, 0, 0} // a string of 64 MiB, of which nothing follows
	rows := make([]any, 20_000)
	for i := range rows {
		rows[i] = state(6)
	}
	for name, sent := range map[string][]byte{
		"user message of 4 EiB":           message(t, kindUser, fields{"UserMsgLen": 1 << 62}),
		"one protocol version":            message(t, kindState, fields{"Nodes": 1}, state(1)),
		"five protocol versions":          message(t, kindState, fields{"Nodes": 1}, state(5)),
		"user state of 16 MiB":            message(t, kindState, fields{"Nodes": 0, "UserStateLen": 1 << 24}),
		"a million nodes":                 message(t, kindState, fields{"Nodes": 1 << 20}, nil),
		"more than 1 MiB":                 message(t, kindState, append([]any{fields{"Nodes": len(rows)}}, rows...)...),
		"nothing, compressed":             message(t, kindCompressed, fields{"Algo": 0, "Buf": []byte{0, 3, 2}}),
		"a string that is only announced": append([]byte{kindPing}, announced...),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newRig(t, "10.0.0.1", "10.0.0.2")
				g := newGossips(r)
				defer g.close()
				virtualtime.Sleep(10 * time.Second)
				conn, began := g.speak('S', sent), time.Now()
				if answer, _ := io.ReadAll(conn); len(answer) > 0 || time.Since(began) > time.Second {
					t.Errorf("it was not refused at once, but after %v: %q", time.Since(began), answer)
				}
				virtualtime.Sleep(10 * time.Second)
				if g.believes(1, 0) != transport.PeerAlive {
					t.Error("the node is dead")
				}
			})
		})
	}
}

// A compressed packet can be thousands of times as large as it looks, so none is unpacked.
func TestGossipUnpacksNothing(t *testing.T) {
	dead := message(t, kindDead, fields{"Incarnation": 1000, "Node": nodeName(1), "From": nodeName(1)})
	var packed bytes.Buffer
	w := lzw.NewWriter(&packed, lzw.LSB, 8)
	w.Write(dead)
	w.Close()
	compressed := message(t, kindCompressed, fields{"Algo": 0, "Buf": packed.Bytes()})
	for name, sent := range map[string]struct {
		packet   []byte
		believed bool
	}{
		"plain":                  {dead, true},
		"compressed":             {compressed, false},
		"compressed among plain": {append([]byte{kindCompound, 1, 0, byte(len(compressed))}, compressed...), false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGossips(newRig(t, "10.0.0.1", "10.0.0.2"))
				defer g.close()
				virtualtime.Sleep(10 * time.Second)
				g.speak('P', append([]byte{0, byte(len(sent.packet))}, sent.packet...))
				virtualtime.Sleep(time.Second)
				if believed := slices.Contains(g.seen(), "node-0: dead node-1"); believed != sent.believed {
					t.Errorf("believed: %v", believed)
				}
			})
		})
	}
}
