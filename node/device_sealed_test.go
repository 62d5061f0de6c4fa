package node_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// Unseal creates the device component before it listens, so an address that is in use stops it between the two.
func TestPartlyUnsealedNodeRejectsPINs(t *testing.T) {
	t.Parallel()
	ctx, l, other := t.Context(), newLate(t), newLate(t)
	other.config.Network = l.config.Network
	n := l.open(t)
	clustertest.Must(t, other.open(t).Unseal(ctx, other.seal))
	if n.Unseal(ctx, l.seal) == nil {
		t.Fatal("Unseal succeeded although the address is in use")
	}
	pin := secret.Take([]byte("12345678"))
	for name, err := range map[string]error{
		"EnterSOPIN": clustertest.DeviceOf(n).EnterSOPIN(pin), "EnterPIN": clustertest.DeviceOf(n).EnterPIN(ctx, pin),
		"ChangePIN": clustertest.DeviceOf(n).ChangePIN(ctx, pin, pin), "UnblockPIN": clustertest.DeviceOf(n).UnblockPIN(ctx, pin, pin),
	} {
		if !errors.Is(err, node.ErrSealed) {
			t.Errorf("%s: got %v, want ErrSealed", name, err)
		}
	}
}
