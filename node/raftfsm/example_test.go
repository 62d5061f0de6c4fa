package raftfsm_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/raftfsm"
	"github.com/keycustodian/keycustodian/transport"
)

// A database of one server encrypts a value, backs it up, overwrites it and restores it. The type store is an ordinary
// raft.FSM, and nodeConfig returns a node.Config with a software device.
func Example() {
	ctx := context.Background()
	check := func(err error) {
		if err != nil {
			log.Panic(err)
		}
	}
	dir, err := os.MkdirTemp("", "raftfsm")
	check(err)
	defer os.RemoveAll(dir)

	// Start Raft with the wrapped state machine.
	rows := &store{}
	keys := raftfsm.New(rows, raftfsm.Config{Key: "rows"})
	address, inMemory := raft.NewInmemTransport("")
	config, logs := raft.DefaultConfig(), raft.NewInmemStore()
	config.LocalID, config.LogLevel = "node-a", "OFF"
	config.HeartbeatTimeout, config.LeaderLeaseTimeout = 20*time.Millisecond, 20*time.Millisecond
	r, err := node.NewRaft(config, keys, logs, logs, raft.NewInmemSnapshotStore(), inMemory)
	check(err)
	defer r.Shutdown()
	check(r.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: "node-a", Address: address}}}).Error())

	// Start the node. A real program reads the seal secret with hsm.ParseSource.
	secret := make([]byte, 32)
	rand.Read(secret)
	seal := func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(bytes.Clone(secret)), nil }
	settings := nodeConfig("node-a", dir, "127.0.0.1:7400", seal)
	settings.Network = transport.NewMemory().Host("127.0.0.1") // so that the example opens no port
	n, err := keys.Start(ctx, r, settings)
	check(err)
	defer keys.Close(ctx)

	// Operators do this once, with nodectl cluster setup and nodectl key create.
	nodetest.Begin(nodetest.Outside(), n)
	_, err = n.CreateKey(ctx, node.KeySpec{Name: "rows", Type: hsm.AES256})
	check(err)

	set := func(value string) {
		sealed, err := keys.Seal(ctx, []byte(value), []byte("greeting"))
		check(err)
		_, err = keys.Propose(ctx, setEntry("greeting", sealed), sealed)
		check(err)
	}
	show := func() {
		sealed := rows.get("greeting")
		value, err := keys.Open(ctx, sealed, []byte("greeting"))
		check(err)
		fmt.Printf("%s (stored in plaintext: %t)\n", value, bytes.Contains(sealed, value))
	}
	set("hello")
	var backup bytes.Buffer
	check(keys.Backup(ctx, &backup))
	set("goodbye")
	show()
	check(keys.RestoreBackup(ctx, &backup))
	show()
	// Output:
	// goodbye (stored in plaintext: false)
	// hello (stored in plaintext: false)
}
