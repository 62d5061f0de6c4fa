package embedded_test

import (
	"log"
	"net"
	"net/http"
	"os"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/agent/embedded"
	"github.com/keycustodian/keycustodian/node/transit"
)

// A database that embeds a node offers the API of Vault's Transit engine on a unix socket, in a
// folder that only its own user can enter:
//
//	curl --unix-socket /run/database/vault/socket -X POST http://localhost/v1/transit/keys/rows
func Example() {
	var n *node.Node // opened
	folder := "/run/database/vault"
	os.RemoveAll(folder) // left by an earlier run
	if err := os.Mkdir(folder, 0o700); err != nil {
		log.Fatal(err)
	}
	listener, err := net.Listen("unix", folder+"/socket")
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.Serve(listener, transit.New(transit.Config{Custodian: embedded.FromNode(n)})))
}
