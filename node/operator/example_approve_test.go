package operator_test

import (
	"context"
	"log"
	"os"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A program lets one client sign a build that the program has reproduced. It leaves all other requests to people.
func Example_approveAsAProgram() {
	content, err := os.ReadFile("rebuilder.pem")
	if err != nil {
		log.Fatal(err)
	}
	key, err := client.ParseKey(content)
	if err != nil {
		log.Fatal(err)
	}
	op, err := operator.Dial(operator.Config{Path: "cluster.json", Signer: key})
	if err != nil {
		log.Fatal(err)
	}
	defer op.Close()
	if err := approveBuild(context.Background(), op, "the client's fingerprint", "the build's SHA-256"); err != nil {
		log.Fatal(err)
	}
}

func approveBuild(ctx context.Context, op *operator.Operator, builder, digest string) error {
	waiting, err := op.Client().CeremonyList(ctx, api.CeremonyListQuery{Mine: true})
	if err != nil {
		return err
	}
	for _, ceremony := range waiting.Ceremonies {
		review, err := op.Review(ctx, ceremony.ID)
		if err != nil {
			return err
		}
		if !signsBuild(review, builder, digest) {
			continue
		}
		if _, err := op.Approve(ctx, review); err != nil {
			return err
		}
	}
	return nil
}

// signsBuild compares the requester's fingerprint, because a node could lie about the name.
func signsBuild(r *operator.Review, builder, digest string) bool {
	if r.Refusal != nil || len(r.Warnings) > 0 || r.Terms.Kind != fsm.CeremonyKeyUse || r.Input == nil {
		return false
	}
	return r.Terms.Use.Name == "release" && r.Terms.Use.Action == fsm.ActionSign &&
		r.Requester.Fingerprint == builder && r.Input.Hash == api.SHA256 && r.Input.Digest == digest
}
