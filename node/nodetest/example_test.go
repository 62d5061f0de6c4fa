package nodetest_test

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A key still signs after its node has crashed and restarted. In a test, pass t instead of Outside(), and use
// synctest.Test so that elections take no real time.
func Example() {
	ctx := context.Background()
	cluster := nodetest.Start(nodetest.Outside(), 1)
	defer cluster.CrashAll()
	key, err := cluster.Leader().CreateKey(ctx, node.KeySpec{Name: "releases", Type: hsm.Ed25519})
	if err != nil {
		log.Fatal(err)
	}
	public := key.Public().(ed25519.PublicKey)

	member := cluster.Leader()
	member.Restart()
	cluster.Eventually("the node is ready", func() bool { return member.Ready() == nil })

	key, err = cluster.Leader().Key(ctx, "releases")
	if err != nil {
		log.Fatal(err)
	}
	message := []byte("version 1.4")
	signature, err := key.Sign(nil, message, crypto.Hash(0))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("valid:", ed25519.Verify(public, message, signature))
	// Output: valid: true
}
