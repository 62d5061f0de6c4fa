package node_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// rows is the state machine of a database that exists. Its entries are JSON.
type rows struct {
	custody *node.Replica
	values  map[string]string
}

// custodyTag begins the entries of the custodians. No entry of the database begins with it.
const custodyTag = 0

func forCustody(entry []byte) []byte { return append([]byte{custodyTag}, entry...) }

func (r *rows) Apply(entry *raft.Log) any {
	if entry.Data[0] == custodyTag {
		return r.custody.Apply(entry.Index, entry.Data[1:])
	}
	return json.Unmarshal(entry.Data, &r.values)
}

func (r *rows) Snapshot() (raft.FSMSnapshot, error) {
	values, err := json.Marshal(r.values)
	return rowsSnapshot{append(values, '\n'), r.custody.Snapshot()}, err
}

// rowsSnapshot is one line with the database's values, followed by the custodians' section.
type rowsSnapshot struct {
	values  []byte
	custody io.WriterTo
}

func (s rowsSnapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := sink.Write(s.values); err != nil {
		return err
	}
	if _, err := s.custody.WriteTo(sink); err != nil {
		return err
	}
	return sink.Close()
}

func (rowsSnapshot) Release() {}

func (r *rows) Restore(snapshot io.ReadCloser) error {
	defer snapshot.Close()
	content := bufio.NewReader(snapshot)
	line, err := content.ReadBytes('\n') // the database's own part
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	r.values = nil // Unmarshal would keep the rows that the snapshot lacks
	if err := json.Unmarshal(line, &r.values); err != nil {
		return err
	}
	return r.custody.Restore(content) // an old snapshot ends here, which is an empty state
}

// A database shares its Raft log with an embedded node. Its state machine passes the custodians' entries and their
// section of each snapshot to a Replica. Package raftfsm does this for programs that need no control over the formats.
func ExampleOnRaft() {
	ctx := context.Background()
	state := &rows{custody: node.NewReplica()}
	group := startDatabaseRaft("node-a", state)
	defer group.Shutdown()
	state.custody.Attach(node.OnRaft(group, node.RaftOptions{Tag: forCustody}))

	seal := make([]byte, 32) // a real program reads the same secret at every start: see hsm.ParseSource
	rand.Read(seal)
	n, err := node.Open(ctx, node.Config{
		Replica: state.custody,
		Name:    "node-a", // the Raft server's ID, unless RaftOptions.Name translates it
		Listen:  "127.0.0.1:7400",
		Memory:  &node.Memory{}, // a real program sets Dir instead of Memory and Network
		Network: transport.NewMemory().Host("127.0.0.1"),
		Seal:    func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(bytes.Clone(seal)), nil },
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:?memory", seal)
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close(ctx)
	// With more than one server, also run Node.HandOnLead.
	nodetest.Begin(nodetest.Outside(), n) // in production, the operators run nodectl cluster setup

	// The key and the database's own write go through the same log.
	key, err := n.CreateKey(ctx, node.KeySpec{Name: "checkpoints", Type: hsm.ECDSAP256})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%T\n", key.Public())
	if err := group.Apply([]byte(`{"colour": "blue"}`), 0).Error(); err != nil {
		log.Fatal(err)
	}

	// Another server can restore both from a snapshot.
	snapshot := group.Snapshot()
	if err := snapshot.Error(); err != nil {
		log.Fatal(err)
	}
	_, content, err := snapshot.Open()
	if err != nil {
		log.Fatal(err)
	}
	other := &rows{custody: node.NewReplica()}
	if err := other.Restore(content); err != nil {
		log.Fatal(err)
	}
	fmt.Println(other.values)
	// Output:
	// *ecdsa.PublicKey
	// map[colour:blue]
}

// startDatabaseRaft starts a Raft group of one server in memory, and waits until that server is the leader.
func startDatabaseRaft(id raft.ServerID, state raft.FSM) *raft.Raft {
	const timeout = 20 * time.Millisecond
	config := raft.DefaultConfig()
	config.LocalID, config.LogLevel = id, "OFF"
	config.HeartbeatTimeout, config.ElectionTimeout, config.LeaderLeaseTimeout = timeout, timeout, timeout
	address, network := raft.NewInmemTransport("")
	store := raft.NewInmemStore()
	group, err := node.NewRaft(config, state, store, store, raft.NewInmemSnapshotStore(), network)
	if err != nil {
		log.Fatal(err)
	}
	servers := raft.Configuration{Servers: []raft.Server{{ID: id, Address: address}}}
	if err := group.BootstrapCluster(servers).Error(); err != nil {
		log.Fatal(err)
	}
	<-group.LeaderCh()
	return group
}
