package envelope_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The examples run with this custodian, and with a cluster in the test below.
func init() { custodian = newFake("1") }

// A sealer works the same with a node in the program and with a client of it. Each opens what
// the other has sealed, before a rotation and after it.
func TestACustodianIsANodeOrAClient(t *testing.T) {
	testtier.Long(t)
	cluster := nodetest.Start(t, 1)
	member := cluster.Members[0]
	remote, err := client.New(client.Config{
		Addresses: []string{bridge(t, cluster, member)}, Members: []string{member.Fingerprint().String()}, Key: cluster.Operators[0].Key,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(remote.Close)
	for name, keyType := range map[string]hsm.KeyType{"tables": hsm.AES256, "tables-rsa": hsm.RSA2048} {
		create(t, member, node.KeySpec{Name: name, Type: keyType})
		keys := newTable()
		config := envelope.Config{Key: name}
		byNode, byClient := sealer(t, member.Node, keys, config), sealer(t, remote, keys, config)
		ofNode, ofClient := seal(t, byNode, "a value", "users/42"), seal(t, byClient, "a value", "users/42")
		if _, err := member.Client().KeyRotate(t.Context(), api.KeyRequest{Key: name}); err != nil {
			t.Fatal(err)
		}
		opens(t, byNode, ofClient, "users/42", "a value")
		opens(t, byClient, ofNode, "users/42", "a value")

		for id, wrapped := range keys.backup() {
			damaged := append([]byte{}, wrapped...)
			damaged[len(damaged)-1] ^= 1
			for _, c := range []envelope.Custodian{member.Node, remote} {
				if _, err := sealer(t, c, anyRow{damaged}, config).Open(t.Context(), ofNode, nil); err != envelope.ErrOpen {
					t.Errorf("%s: a damaged data key: %v", name, err)
				}
			}
			again, err := byClient.Rewrap(t.Context(), wrapped)
			if err != nil {
				t.Fatal(err)
			}
			keys.replace(id, again)
			if version, err := envelope.KeyVersion(again); version != 2 || err != nil {
				t.Errorf("%s: rewrapped under version %d, %v", name, version, err)
			}
		}
		if _, err := member.Client().KeyDisable(t.Context(), api.KeyRequest{Key: name + "@1"}); err != nil {
			t.Fatal(err)
		}
		opens(t, sealer(t, member.Node, keys, config), ofNode, "users/42", "a value")
	}

	before := custodian
	defer func() { custodian = before }()
	for _, custodian = range []envelope.Custodian{member.Node, remote} {
		Example()
		ExampleSealer_NewWriter()
	}
}

func TestNothingIsSealedUnderADestroyedVersion(t *testing.T) {
	cluster := nodetest.Start(t, 1)
	member := cluster.Members[0]
	create(t, member, node.KeySpec{Name: "tables", Type: hsm.AES256})
	destroy := func(version uint32) {
		t.Helper()
		if err := clustertest.DeleteAfter(t.Context(), member.Node, fmt.Sprint("tables@", version), time.Millisecond); err != nil {
			t.Fatal(err)
		}
		cluster.Eventually("the destruction", func() bool { return member.IsVersionDestroyed("tables", version) })
	}
	keys, config := newTable(), envelope.Config{Key: "tables"}
	running := sealer(t, member.Node, keys, config)
	stream, err := running.NewWriter(t.Context(), io.Discard, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := member.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "tables"}); err != nil {
		t.Fatal(err)
	}
	destroy(1)
	if stream.Close() == nil {
		t.Error("a stream was completed under a destroyed version")
	}
	sealed := seal(t, running, "a value", "users/42")
	opens(t, sealer(t, member.Node, keys, config), sealed, "users/42", "a value")

	destroy(2)
	if _, err := running.Seal(t.Context(), nil, nil); err == nil {
		t.Error("a value was sealed under a destroyed key")
	}
}

// bridge returns an address on loopback that forwards to a member, whose network is in
// memory.
func bridge(t *testing.T, cluster *nodetest.Cluster, to *nodetest.Member) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			outside, err := l.Accept()
			if err != nil {
				return
			}
			inside, err := cluster.Network.Host("127.0.9.9").Dial(context.Background(), to.Config.Listen)
			if err != nil {
				outside.Close()
				continue
			}
			pass := func(to, from net.Conn) {
				io.Copy(to, from)
				to.Close()
			}
			go pass(outside, inside)
			go pass(inside, outside)
		}
	}()
	return l.Addr().String()
}

func create(t *testing.T, member *nodetest.Member, spec node.KeySpec) {
	t.Helper()
	if _, err := member.CreateKey(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
}
