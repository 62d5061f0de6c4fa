package custodian_test

import (
	"context"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A program turns its client into a Custodian, and passes that to the package of a protocol. This ssh-agent offers
// only the keys whose names begin with "ssh/".
func Example() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	cluster := nodetest.Start(nodetest.Outside(), 1)
	defer cluster.CrashAll()
	remote := cluster.Client() // in production, from client.New
	defer remote.Close()

	custodian := custodian.FromClient(remote)
	for _, name := range []string{"ssh/deploy", "releases"} {
		if _, err := custodian.CreateKey(ctx, api.KeyCreateRequest{Name: name, Type: "ed25519"}); err != nil {
			log.Fatal(err)
		}
	}

	// ServeAgent of golang.org/x/crypto/ssh/agent would serve this on a connection.
	sshAgent := ssh.New(ctx, custodian, ssh.Config{Prefix: "ssh/"})
	keys, err := sshAgent.List()
	if err != nil {
		log.Fatal(err)
	}
	challenge := []byte("challenge")
	for _, key := range keys {
		signature, err := sshAgent.Sign(key, challenge)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(key.Type(), key.Comment, "valid:", key.Verify(challenge, signature) == nil)
	}
	// Output: ssh-ed25519 ssh/deploy valid: true
}
