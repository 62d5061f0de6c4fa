package ceremony_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// limitedCard lacks P-384 and only holds AES-256. It lists all other types, but makes keys of only two.
type limitedCard struct{ hsm.Device }

func (d limitedCard) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	c.Types = slices.DeleteFunc(slices.Clone(c.Types), func(t hsm.KeyType) bool { return t == hsm.ECDSAP384 })
	c.HeldOnly = []hsm.KeyType{hsm.AES256}
	return c
}

func (d limitedCard) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	if t != hsm.ECDSAP256 && t != hsm.ECDSAP521 {
		return hsm.Object{}, &hsm.Error{Op: "generate", Err: hsm.ErrUnsupported}
	}
	return d.Device.Generate(ctx, slot, t, a)
}

func TestTheTrialTriesTheTypesInUse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		for _, m := range r.Members {
			giveScratch(m, limitedCard{withoutP521{soft.NewMemory(soft.Options{})}})
			m.Restart()
		}
		r.keysWork()
		add := func(name string, keyType hsm.KeyType) {
			r.Create(r.Leader(), name, keyType)
			clustertest.AwaitCopies(t, r.Cluster, r.Leader(), 2, name)
		}
		add("lacking", hsm.ECDSAP384)
		check := r.check()
		if check.Obstacles != nil {
			t.Errorf("obstacles: %q", check.Obstacles)
		}
		wantText(t, fmt.Sprint(check.Warnings), "rewrapping ecdsa-p384 keys was not tested")
		add("failing", hsm.ECDSAP521)
		wantText(t, fmt.Sprint(r.check().Obstacles), "a test of rewrapping keys", "ecdsa-p521")
	})
}
