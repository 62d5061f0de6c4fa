package transport_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/transport"
)

// atlas is a Directory that knows more than one address of a member.
type atlas struct {
	*members
	mu    sync.Mutex
	where []string
	found []string
}

func (a *atlas) Locate(transport.Fingerprint) []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.where
}

func (a *atlas) RecordAddr(_ transport.Fingerprint, addr string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.found = append(a.found, addr)
}

// A member is found at any of its addresses, even if other addresses come first: one that
// swallows every packet, one that refuses, and one that belongs to another member.
func TestAMemberIsFoundWhereItIs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "a", "b", "c")
		known := &atlas{members: r.members, where: []string{"silent:7400", "refuses:7400", "c:7400", "b:7400"}}
		r.network.Hang("silent")
		asks, err := transport.Listen(transport.Config{Identity: newIdentity(t), Network: r.network.Host("d"), Listen: "d:7400", Directory: known})
		if err != nil {
			t.Fatal(err)
		}
		defer asks.Close()
		r.members.add(asks.Fingerprint(), asks.Addr())
		if err := r.nodes[1].Peers().Handle("who",
			func(context.Context, transport.Fingerprint, []byte) ([]byte, error) { return []byte("b"), nil }); err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		answer, err := asks.Peers().Call(t.Context(), transport.Peer{Fingerprint: r.nodes[1].Fingerprint(), Addr: "gone:7400"}, "who", nil)
		if err != nil || string(answer) != "b" {
			t.Fatalf("%q, %v", answer, err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("it took %v", took)
		}
		if known.mu.Lock(); len(known.found) != 1 || known.found[0] != "b:7400" {
			t.Errorf("found at %v", known.found)
		}
		known.mu.Unlock()

		known.mu.Lock()
		known.where = []string{"refuses:7400", "c:7400"}
		known.mu.Unlock()
		var wrong *transport.FingerprintError
		_, err = asks.Peers().Call(t.Context(), transport.Peer{Fingerprint: r.nodes[0].Fingerprint()}, "who", nil)
		if !errors.As(err, &wrong) || wrong.Addr != "c:7400" {
			t.Errorf("a member that is at none of its addresses: %v", err)
		}
	})
}

// ProbeMemberKey tells by the key which member answers at an address.
func TestWhoAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "a", "b", "c")
		r.members.remove(r.nodes[2].Fingerprint())
		if f, err := r.nodes[0].ProbeMemberKey(t.Context(), r.addrs[1]); err != nil || f != r.nodes[1].Fingerprint() {
			t.Errorf("at b answers %s, %v", f, err)
		}
		if f, err := r.nodes[0].ProbeMemberKey(t.Context(), r.addrs[2]); !errors.Is(err, transport.ErrNotMember) {
			t.Errorf("a stranger: %s, %v", f, err)
		}
		if f, err := r.nodes[0].ProbeMemberKey(t.Context(), "nobody:7400"); err == nil {
			t.Errorf("nobody: %s", f)
		}
	})
}
