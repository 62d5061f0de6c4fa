package members_test

import (
	"context"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

func TestASilentLostMemberDoesNotBlockTheNoticesOfLaterRecoveries(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 4, func(t *testing.T, c *nodetest.Cluster) {
		recovered, lostLater, silent := c.Members[0], c.Members[1], c.Members[2]
		hang := func(ctx context.Context, _ transport.Fingerprint, _ []byte) ([]byte, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		clustertest.Must(t, clustertest.LocalOf(silent.Node).Server().Peers().Handle(recovery.MethodNotice, hang))
		split(t, c, 2)
		isolateSurvivors(c, 1)
		clustertest.RecoverAt(t, c, recovered, lostLater.Name)
		heal(c)
		wantFenced(t, true, lostLater)
	})
}
