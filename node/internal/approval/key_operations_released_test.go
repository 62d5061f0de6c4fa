package approval

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// An input that a released version has counted for an approval of two stays counted, and is
// recognised when it is repeated.
func TestReleasedUsesOfAnApprovalCount(t *testing.T) {
	files, err := filepath.Glob("../../../testdata/released/*/files/" + usedInputsDir + "/*")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version has any: %v", err)
	}
	for _, file := range files {
		r, open := &PinnedRules{node: localtest.New(t)}, &fsm.CeremonyRequest{Use: &fsm.KeyUse{Count: 2}}
		var hash []byte
		_, named := fmt.Sscanf(filepath.Base(file), "%d-%x", &open.Expires, &hash)
		content, read := os.ReadFile(file)
		message, err := os.ReadFile(filepath.Join(filepath.Dir(file), "../approved.message"))
		if err = errors.Join(err, named, read, r.node.Files().Write(usedInputsDir+"/"+filepath.Base(file), content)); err != nil {
			t.Fatal(err)
		}
		count := func(message []byte) error {
			digest := sha256.Sum256(message)
			return r.RecordOperation(open, dkek.Hash(hash), &fsm.UseInput{Digest: digest[:], Hash: "sha256", Scheme: "ecdsa"})
		}
		if err := count([]byte("second")); err != nil {
			t.Errorf("%s: the second input: %v", file, err)
		}
		if err := count([]byte("third")); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("%s: a third input: %v", file, err)
		}
		if err := count(message); err != nil {
			t.Errorf("%s: the first input again: %v", file, err)
		}
	}
}
