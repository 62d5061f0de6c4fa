package operator_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// This example checks approveBuild against a cluster in memory. A client requests signatures of two builds, of which
// the program approves one.
func Example_checkAnApprover() {
	ctx := context.Background()
	cluster := nodetest.Start(nodetest.Outside(), 1)
	defer cluster.CrashAll()
	op, builder := operator.New(cluster.OperatorConfig(0)), cluster.Client()
	defer op.Client().Close()
	defer builder.Close()
	if _, err := cluster.Leader().CreateKey(ctx, node.KeySpec{Name: "release", Type: hsm.ECDSAP256}); err != nil {
		log.Fatal(err)
	}
	if _, err := op.SetKeyRule(ctx, api.KeyRuleRequest{Key: "release", Approvals: 1}); err != nil {
		log.Fatal(err)
	}
	clients, err := op.Client().ClientList(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fingerprint := clients.Clients[0].Fingerprint

	sign := func(build string) {
		digest := sha256.Sum256([]byte(build))
		_, err := builder.KeySign(ctx, api.SignRequest{Key: "release", Hash: api.SHA256, Inputs: [][]byte{digest[:]}})
		switch {
		case err == nil:
			fmt.Println(build, "is signed")
		case errors.Is(err, &api.Error{Code: api.CodeUnapproved}):
			fmt.Println(build, "awaits approval")
		default:
			log.Fatal(err)
		}
	}

	sign("build 1")
	sign("build 2")
	verified := sha256.Sum256([]byte("build 1"))
	if err := approveBuild(ctx, op, fingerprint, hex.EncodeToString(verified[:])); err != nil {
		log.Fatal(err)
	}
	sign("build 1")
	sign("build 2")
	// Output:
	// build 1 awaits approval
	// build 2 awaits approval
	// build 1 is signed
	// build 2 awaits approval
}
