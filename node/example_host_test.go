package node_test

import (
	"fmt"
	"log"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node"
)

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
