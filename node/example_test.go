package node_test

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// A program that embeds a custodian opens a node once. Then it has keys that it can pass
// to everything that accepts a crypto.Signer.
func Example() {
	ctx := context.Background()
	seal, err := hsm.ParseSource("credential:seal", "seal secret")
	if err != nil {
		log.Fatal(err)
	}
	n, err := node.Open(ctx, node.Config{
		Dir: "/var/lib/app/keys", Name: "a", Listen: "10.0.0.1:7400", Socket: "/var/lib/app/keys/socket", Seal: seal,
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:/var/lib/app/keys/device", seal)
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close(ctx)
	logged := ""
	for err := n.Ready(); err != nil; err = n.Ready() { // until the cluster is set up
		if err.Error() != logged {
			logged = err.Error()
			log.Print("waiting: ", logged)
		}
		time.Sleep(time.Second)
	}
	key, err := n.Key(ctx, "tables-2026")
	if errors.Is(err, node.ErrNotFound) {
		key, err = n.CreateKey(ctx, node.KeySpec{Name: "tables-2026", Type: hsm.ECDSAP256})
	}
	if err != nil {
		log.Fatal(err)
	}
	digest := sha256.Sum256([]byte("checkpoint 1"))
	signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
	fmt.Printf("%x %v", signature, err)
}

// The first node begins the cluster, once, with the public keys of its operators, as
// nodectl person new writes them.
func ExampleNode_Init() {
	var n *node.Node // opened
	content, err := os.ReadFile("alice.person")
	if err != nil {
		log.Fatal(err)
	}
	block, _ := pem.Decode(content)
	if block == nil {
		log.Fatal("no PEM file")
	}
	alice := node.Operator{Name: "alice", Public: block.Bytes}
	cluster, err := n.Init(context.Background(), node.InitOptions{Operators: []node.Operator{alice}})
	fmt.Println(cluster, err)
}

// Every other node joins the cluster, once, with its own token, which an operator made
// with Operator.CreateJoinToken of package operator.
func ExampleNode_Join() {
	var n *node.Node // opened
	content, err := os.ReadFile("token-b")
	if err != nil {
		log.Fatal(err)
	}
	token, err := api.ParseJoinToken(string(content))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(n.Join(context.Background(), token))
}
