package ceremony_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// hiddenState is a token that shows its state and label only after a login, as a YubiHSM does.
type hiddenState struct {
	*scratchCard
	serial string // replaces the card's own, unless it is empty
	logins atomic.Int32
}

func (h *hiddenState) Info(ctx context.Context) (hsm.Info, error) {
	info, err := h.scratchCard.Info(ctx)
	if !info.LoggedIn {
		info.State, info.StateHidden, info.Label = hsm.Ready, true, "YubiHSM"
	}
	if h.serial != "" {
		info.Serial = h.serial
	}
	return info, err
}

func (h *hiddenState) Login(ctx context.Context, pin *hsm.Secret) error {
	h.logins.Add(1)
	return h.scratchCard.Login(ctx, pin)
}

func (h *hiddenState) open(ctx context.Context) (hsm.Token, error) {
	token, err := h.scratchCard.open(ctx)
	token.Device = h
	return token, err
}

// The node logs in to read such a token's label, but not if the token is a member's device.
func TestScratchTokenThatHidesItsState(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		token := &hiddenState{scratchCard: newScratchCard()}
		token.initialise(t, "somebody's", 1)
		c, m := clustertest.StartScratch(t, 2, token.open)
		if _, err := clustertest.OpenDrillAt(c, m); err == nil {
			t.Error("a token with another label was accepted")
		}
		token.initialise(t, node.ScratchLabel, 1)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		c.Done(id)

		info, err := c.Members[1].Config.Device.Info(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		members := &hiddenState{scratchCard: newScratchCard(), serial: info.Serial}
		members.initialise(t, node.ScratchLabel, 1)
		m.Close()
		m.Config.OpenScratch = members.open
		m.Start()
		if _, err := clustertest.OpenDrillAt(c, m); err == nil || members.logins.Load() != 0 {
			t.Errorf("%d logins to a member's device: %v", members.logins.Load(), err)
		}
	})
}
