//go:build faults

package faults

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

// lie is a lie of a member that has a key of the cluster and follows no rules.
type lie struct {
	name string // as in lieOutcomes
	tell func(l *liar)
}

// liar is a cluster in which one member lies, with two operators who must both approve. Node 1
// is the liar. The others are honest, and a majority.
type liar struct {
	*lyingLeader
	p          *proctest.Cluster
	alice, bob ed25519.PrivateKey
	stranger   ed25519.PrivateKey // key that no operator knows
	backup     string             // of the genuine state
	genuine    *fsm.View
	devices    map[*proctest.Node]api.DeviceDetails // before the first lie
	operators  string                               // digest of the operators whom every node believes
	publics    map[string]crypto.PublicKey          // of the keys that must stay
	opened     uint64                               // count of forged ceremonies
	cited      []*fsm.Ceremony                      // that forgeries refer to
	pending    *fsm.Ceremony                        // opened, but not approved
	approved   fsm.CeremonyID                       // approved by both operators
}

// memberLies are the lies of a member that is neither the leader nor asked for its share.
var memberLies = []lie{
	{"a share of a ceremony that there is not is asked for", (*liar).unknownCeremony},
	{"a command is proposed in another member's name", (*liar).otherName},
	{"a device is to be wiped, and no operator has said so", (*liar).forgedOrders},
	{"a key that names its clients is used in a client's name", (*liar).clientsName},
	{"false attestations of a key are stored, one after the other", (*liar).attestations},
	{"a stranger is said to be a member", (*liar).sybil},
	{"another member is said to have another address", (*liar).elsewhere},
	{"another member is said to have lost entries", (*liar).mark},
	{"a person's part of an escrow is asked for, whose file another node writes", (*liar).othersFile},
}

// leaderLies are the lies of a leader.
var leaderLies = []lie{
	{"the log has entries that are no commands", (*liar).junk},
	{"the log has commands that nobody signed", (*liar).unsignedCommands},
	{"a key's named clients are changed in operators' names", (*liar).ownKey},
	{"a release is said to be committed", (*liar).uncommitted},
	{"the state is another one", (*liar).forgedCeremonies},
	{"a device is to be wiped by whom only the state calls an operator", (*liar).strangersOrder},
	{"the log's time is far in the future", (*liar).future},
	{"a removal leaves fewer than t holders", (*liar).removals}, // the others ignore the liar after this one
}

// lieOutcomes lists the lies of all tests, in the same order.
func TestLiarsAreInTheTable(t *testing.T) {
	var listed, told []string
	for _, row := range lieOutcomes {
		listed = append(listed, row.lie)
	}
	for _, l := range slices.Concat(memberLies, leaderLies) {
		told = append(told, l.name)
	}
	for _, f := range forgeries {
		told = append(told, f.name)
	}
	for _, h := range holderLies {
		told = append(told, h.name)
	}
	for _, c := range createLies {
		told = append(told, c.name)
	}
	if told = append(told, reshareLie, escrowLie); !slices.Equal(told, listed) {
		t.Errorf("the table lists %q\nand the tests have %q", listed, told)
	}
}

// A member that lies gets no share and no DKEK, and cannot wipe a device or add an operator.
// Everything that the cluster has acknowledged remains.
func TestLiarMember(t *testing.T) {
	t.Parallel()
	l := startLiar(t)
	for _, told := range memberLies {
		l.tell(told)
	}
	l.control()
}

// A leader that lies replaces the log and the state of the others, but gets no share.
func TestLiarLeader(t *testing.T) {
	t.Parallel()
	l := startLiar(t)
	for _, told := range leaderLies {
		l.tell(told)
	}
}

func startLiar(t *testing.T) *liar {
	p := proctest.StartCluster(t, 3)
	t.Cleanup(func() {
		if t.Failed() {
			for _, n := range p.Nodes[1:] {
				t.Log(n.LogTail())
			}
		}
	})
	l := &liar{p: p, alice: p.Key.(ed25519.PrivateKey), devices: map[*proctest.Node]api.DeviceDetails{}, publics: map[string]crypto.PublicKey{}}
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	bob := &cli.App{Getenv: func(string) string { return "" }, Key: p.Path("bob.pem")}
	signer, err := bob.LoadKey(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	l.bob = signer.(ed25519.PrivateKey)
	if _, l.stranger, err = ed25519.GenerateKey(rand.Reader); err != nil {
		t.Fatal(err)
	}
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--approvals", "2")
	p.Nodectl(nil, "cluster", "refresh")
	c := p.Client()
	for name, clients := range map[string][]string{"open": nil, "named": {fingerprintOf(t, l.alice).String()}} {
		if _, err := c.CreateKey(t.Context(), api.KeyCreateRequest{Name: name, Type: "ecdsa-p256", Clients: clients}); err != nil {
			t.Fatal(err)
		}
		key, err := c.Key(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		l.publics[name] = key.Public()
	}
	p.AwaitAgreement()
	for _, n := range p.Nodes {
		l.devices[n] = l.device(n)
	}
	l.operators = l.pinned(p.Nodes[0])
	l.backup = p.Path("genuine.backup")
	p.Nodectl(nil, "cluster", "backup", "--out", l.backup)
	l.genuine = l.state().State()
	l.lyingLeader = newLyingLeader(p, p.Nodes[0])
	return l
}

// state returns a separate machine with the genuine state.
func (l *liar) state() *fsm.Machine {
	l.p.T.Helper()
	file, err := os.Open(l.backup)
	if err != nil {
		l.p.T.Fatal(err)
	}
	defer file.Close()
	backup, err := fsm.ReadBackup(file)
	if err != nil {
		l.p.T.Fatal(err)
	}
	return backup.Machine
}

func (l *liar) device(n *proctest.Node) (d api.DeviceDetails) {
	l.p.T.Helper()
	l.p.Eventually("the device of "+n.Name+" is told", func(ctx context.Context) error {
		_, err := l.p.Client(n).Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d)
		return err
	})
	return d
}

// pinned returns the digest of the operators whom a node believes, whatever its state says.
func (l *liar) pinned(n *proctest.Node) string {
	l.p.T.Helper()
	var set api.OperatorSet
	l.p.Eventually("the operators of "+n.Name+" are told", func(ctx context.Context) error {
		_, err := l.p.Client(n).Do(ctx, api.OperatorList, nil, &set)
		return err
	})
	return set.Digest
}

// tell tells a lie, and checks that nothing has changed.
func (l *liar) tell(told lie) {
	l.T.Helper()
	told.tell(l)
	l.unharmed(told.name)
}

// unharmed checks that every honest node has the same device, keys and operators as before,
// that all have one state, and that the cluster works.
func (l *liar) unharmed(after string) {
	l.T.Helper()
	for _, n := range l.honest {
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		if d, was := l.device(n), l.devices[n]; d.State != was.State || d.KCV != was.KCV || d.Serial != was.Serial {
			l.T.Errorf("%s: the device of %s is %s with the check value %s", after, n.Name, d.State, d.KCV)
		}
		if digest := l.pinned(n); digest != l.operators {
			l.T.Errorf("%s: %s believes the operators %s", after, n.Name, digest)
		}
		for name, public := range l.publics {
			l.p.AwaitSignature(n, name, public)
		}
	}
	l.oneState(after)
	if l.T.Failed() {
		l.T.Fatalf("that was after: %s", after)
	}
}

// oneState checks that the digests of all honest nodes are equal, at an index that all have
// applied.
func (l *liar) oneState(after string) {
	l.T.Helper()
	l.p.Eventually("all have applied the same", func(ctx context.Context) error {
		digests, applied := map[string]string{}, map[uint64]bool{}
		for _, n := range l.honest {
			status, _, err := l.p.Client(n).Status(ctx)
			if err != nil {
				return err
			}
			digests[status.Node.Digest], applied[status.Node.Applied] = n.Name, true
		}
		if len(applied) > 1 {
			return fmt.Errorf("applied: %v", applied)
		}
		if len(digests) > 1 {
			l.T.Errorf("%s: the states differ at %v: %v", after, applied, digests)
		}
		return nil
	})
}

func fingerprintOf(t testing.TB, key ed25519.PrivateKey) transport.Fingerprint {
	t.Helper()
	f, err := transport.FingerprintOf(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func spki(t testing.TB, key ed25519.PrivateKey) []byte {
	t.Helper()
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return der
}

// shareMethods are the calls that make a holder send a share.
var shareMethods = []string{"share.release", "share.deal", "share.former"}

// shareRequest and shareAnswer belong to shareMethods; see node/internal/ceremony/DESIGN.md.
type shareRequest struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Index    uint64         `cbor:"2,keyasint"`
}

type shareAnswer struct {
	Sealed    []byte `cbor:"1,keyasint"`
	Signature []byte `cbor:"2,keyasint"`
}

// shares asks every honest node for everything that a ceremony could make it send. It returns
// how many nodes sent something.
func (l *liar) shares(id fsm.CeremonyID) (given int, refusals error) {
	l.T.Helper()
	for _, n := range l.honest {
		for _, method := range shareMethods {
			var answer shareAnswer
			err := l.Call(l.T.Context(), n, method, shareRequest{Ceremony: id}, &answer)
			if err == nil || len(answer.Sealed) > 0 {
				given++
			}
			refusals = errors.Join(refusals, err)
		}
	}
	return given, refusals
}

// releases checks that every honest node releases its share for a genuine ceremony. This shows
// that other requests are refused only because of the lie.
func (l *liar) releases(id fsm.CeremonyID) {
	l.T.Helper()
	l.p.Eventually("what both operators approved is released", func(context.Context) error {
		if given, refusals := l.shares(id); given != len(l.honest) {
			return fmt.Errorf("%d releases: %w", given, refusals)
		}
		return nil
	})
}
