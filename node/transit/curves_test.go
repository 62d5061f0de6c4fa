package transit_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

func TestVerificationOnGenericCurvesIsBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		open := func(context.Context) (hsm.Device, error) {
			return soft.NewMemory(soft.Options{GenericCurves: true}), nil
		}
		c := nodetest.StartWith(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener { return open }})
		s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: custodian.FromClient(c.Client())})}
		for _, name := range []string{"ecdsa-brainpoolp256r1", "ecdsa-secp256k1"} {
			s.must("PUT db/keys/"+name, object("type", name))
			const zeroDigest = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=" // makes one of the two products infinite
			signature := s.must("PUT db/sign/"+name, object("input", zeroDigest, "prehashed", true))["signature"]
			batch := func(count int) string {
				item := map[string]any{"input": zeroDigest, "signature": signature}
				return object("prehashed", true, "batch_input", slices.Repeat([]any{item}, count))
			}
			if got := fmt.Sprint(s.must("PUT db/verify/"+name, batch(32))); strings.Count(got, "valid:true") != 32 {
				t.Errorf("%s: %s", name, got)
			}
			if status, got := s.ask("PUT db/verify/"+name, batch(33)); status != http.StatusBadRequest {
				t.Errorf("%s: %d %v", name, status, got)
			}
		}
	})
}
