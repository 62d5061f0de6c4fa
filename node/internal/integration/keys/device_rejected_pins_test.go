package keys_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAPINChangeRetainsWhatAScratchDeviceRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, m, _ := startMoody(t)
		scratch := soft.NewMemory(soft.Options{})
		defer scratch.Close()
		clustertest.Must(t, scratch.Initialise(t.Context(), hsm.InitOptions{
			PIN: clustertest.SecretOf(nodetest.PIN), SOPIN: clustertest.SecretOf("3537363231383830"), Shares: 1,
		}))
		rejected, wrongPIN := clustertest.DeviceOf(m.Node).RejectedPINs(), clustertest.SecretOf(clustertest.WrongPIN)
		sent := 0
		logInToScratch := func() error {
			return rejected.SendIfSafe(t.Context(), scratch, device.UserPINKind, wrongPIN, func() error {
				sent++
				return &hsm.PINError{}
			})
		}
		if err := logInToScratch(); sent != 1 {
			t.Fatalf("the PIN was not sent: %v", err)
		}

		clustertest.Must(t, clustertest.DeviceOf(m.Node).ChangePIN(t.Context(), clustertest.SecretOf(nodetest.PIN), clustertest.SecretOf("735102")))
		if err := logInToScratch(); sent != 1 || !errors.Is(err, device.ErrPINRejected) {
			t.Errorf("the rejected PIN was sent %d times: %v", sent, err)
		}
	})
}
