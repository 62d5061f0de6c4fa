package client_test

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"log"
	"os"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A program that only uses keys has a key of its own and a copy of the cluster file. nodectl
// client new makes that key, and nodectl client add registers it. The program gets signers
// whose private half stays with the custodians.
func Example() {
	ctx := context.Background()
	content, err := os.ReadFile("app.pem")
	if err != nil {
		log.Fatal(err)
	}
	own, err := client.ParseKey(content)
	if err != nil {
		log.Fatal(err)
	}
	file, err := client.ReadClusterFile("cluster.json")
	if err != nil {
		log.Fatal(err)
	}
	c, err := client.New(file.Config(own))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	key, err := c.Key(ctx, "db/tables-2026")
	if err != nil {
		log.Fatal(err)
	}
	digest := sha256.Sum256([]byte("checkpoint 1"))
	signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
	fmt.Printf("%x %v", signature, err)
}

// A key that needs approvals is a signer like any other, if it waits for them.
func ExampleWithApproval() {
	ctx := context.Background()
	var key *client.Key // from Client.Key
	signer := key.WithContext(client.WithApproval(ctx, client.Approval{Reason: "version 1.4", Wait: true}))
	digest := sha256.Sum256([]byte("the release"))
	signature, err := signer.Sign(rand.Reader, digest[:], crypto.SHA256)
	fmt.Printf("%x %v", signature, err)
}

// With Config.File, the program's next start knows the nodes that have joined meanwhile.
func ExampleConfig_file() {
	content, err := os.ReadFile("app.pem")
	if err != nil {
		log.Fatal(err)
	}
	own, err := client.ParseKey(content)
	if err != nil {
		log.Fatal(err)
	}
	file, err := client.ReadClusterFile("cluster.json")
	if err != nil {
		log.Fatal(err)
	}
	config := file.Config(own)
	config.File = "cluster.json"
	c, err := client.New(config)
	if err != nil {
		log.Fatal(err)
	}
	if _, err := c.Key(context.Background(), "db/tables-2026"); err != nil {
		log.Print(err)
	}
	c.Close()
	if warning := c.Pins().Warning; warning != nil {
		log.Print(warning)
	}
}

// Each route has a method with the name of its constant in package api.
func ExampleClient_KeyRotate() {
	ctx := context.Background()
	var c *client.Client // from New
	key, err := c.KeyRotate(ctx, api.KeyRequest{Key: "db/tables-2026"})
	fmt.Println(len(key.Versions), err)
}

// A trace logs which node has answered, and how old its state was.
func ExampleWithTrace() {
	ctx := context.Background()
	var c *client.Client // from New
	ctx = client.WithTrace(ctx, func(route string) func(client.Answer, error) {
		return func(answer client.Answer, err error) { log.Println(route, answer.Node, answer.StateAge, err) }
	})
	fmt.Println(c.MemberList(ctx))
}
