package node_test

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node"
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

// A database whose servers have addresses as IDs gives its custodians names.
func ExampleOnRaft() {
	var group *raft.Raft // the database's own, with rows as its state machine
	state := &rows{custody: node.NewReplica()}
	state.custody.Attach(node.OnRaft(group, node.RaftOptions{
		Tag: forCustody,
		Name: func(id raft.ServerID) string { // 10.0.0.1:7300 is node-10-0-0-1-7300
			return "node-" + strings.NewReplacer(".", "-", ":", "-").Replace(string(id))
		},
	}))
}

// A program that runs hashicorp/raft wraps its transport before it starts Raft.
func ExampleGuardHeartbeats() {
	_, own := raft.NewInmemTransport("node-a") // usually a raft.NetworkTransport
	transport := node.GuardHeartbeats(own)
	defer transport.Close()

	config := raft.DefaultConfig()
	config.LocalID, config.LogLevel = "node-a", "OFF"
	store := raft.NewInmemStore()
	group, err := raft.NewRaft(config, &raft.MockFSM{}, store, store, raft.NewInmemSnapshotStore(), transport)
	if err != nil {
		log.Fatal(err)
	}
	transport.Attach(group)

	fmt.Println(group.State(), group.Shutdown().Error())
	// Output: Follower <nil>
}
