package operator_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestNobodyFollowsAPlanThatGivesTheirShareToAnotherKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		other, err := age.GenerateX25519Identity()
		must(t, err)
		s.setup.Escrow[1].Recipient = other.Recipient().String()
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			want := map[string]string{"alice": "deadline exceeded", "bob": "which is not your escrow key"}
			wantText(t, s.run(ctx, f, s.setup, nil), want[f.Name])
			return nil
		})
		s.checkUnchanged()
	})
}
