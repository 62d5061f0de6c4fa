package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Release 0.8.0 discards a response with an unknown field, and then starts the rekey if the member's device is in
// software. It must therefore receive a split member as an ordinary obstacle.
func TestThePreviousReleaseLearnsThatASplitMemberBlocksARekey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Configure: atVersion14})
		caller, witness, split := c.Members[0], c.Members[1], c.Members[2]
		clustertest.Must(t, clustertest.LocalOf(witness.Node).RecordSplitMember(split.ID()))

		var response struct {
			Obstacle    string `cbor:"1,keyasint"`
			ScratchKind string `cbor:"2,keyasint"`
		}
		clustertest.Must(t, clustertest.LocalOf(caller.Node).CallMember(
			t.Context(), witness.ID(), ceremony.MethodRekeyCheck, local.Empty{}, &response))
		if !strings.Contains(response.Obstacle, split.Name+" has diverged or was fenced") {
			t.Errorf("the obstacle is %q", response.Obstacle)
		}
	})
}
