package etcdraft_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// A node creates a key on the log of a Raft group with one member. The command notary adds what a real program needs:
// durable storage, messages between members, snapshots and entries of its own.
func Example() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	storage := raft.NewMemoryStorage()
	config := &raft.Config{
		ID: 1, ElectionTick: 10, HeartbeatTick: 1, Storage: storage, MaxSizePerMsg: 1 << 20, MaxInflightMsgs: 64,
		CheckQuorum: true, Logger: &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)},
	}
	group, err := etcdraft.New(raft.StartNode(config, []raft.Peer{{ID: 1}}), config, etcdraft.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer group.Stop()
	replica := node.NewReplica()
	replica.Attach(group)
	go driveRaft(ctx, group, storage, replica)
	for group.Status().Applied < 2 { // the first entry adds the member, and the second follows its election
		time.Sleep(10 * time.Millisecond)
	}

	seal := make([]byte, 32) // a real program reads the same secret at every start: see hsm.ParseSource
	rand.Read(seal)
	n, err := node.Open(ctx, node.Config{
		Replica: replica,
		Name:    "1", // the member's ID, unless Options.Name translates it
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
	nodetest.Begin(nodetest.Outside(), n) // in production, the operators run nodectl cluster setup

	key, err := n.CreateKey(ctx, node.KeySpec{Name: "checkpoints", Type: hsm.ECDSAP256})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%T\n", key.Public())
	// Output: *ecdsa.PublicKey
}

// driveRaft is the usual loop of a program on etcd's raft, with the additional calls of Observe and Applied.
// The helpers value and decode only hide the differences between the messages of raft 3.6 and 3.7.
func driveRaft(ctx context.Context, group *etcdraft.Log, storage *raft.MemoryStorage, replica *node.Replica) {
	ticks := time.Tick(10 * time.Millisecond)
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
			group.Tick()
		case ready := <-group.Ready():
			group.Observe(ready)
			if err := storage.Append(ready.Entries); err != nil {
				log.Fatal(err)
			}
			for _, entry := range ready.CommittedEntries {
				switch index := value[uint64](entry.Index); {
				case value[raftpb.EntryType](entry.Type) == raftpb.EntryConfChange:
					change := &raftpb.ConfChange{}
					decode(entry.Data, change)
					group.ApplyConfChange(any(change).(raftpb.ConfChangeI))
					group.Applied(index, nil, nil)
				case len(entry.Data) > 0: // a program with entries of its own checks for its Options.Tag here
					group.Applied(index, entry.Data, replica.Apply(index, entry.Data))
				default:
					group.Applied(index, nil, nil)
				}
			}
			group.Advance()
		}
	}
}
