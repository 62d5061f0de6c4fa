package node_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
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
	socket, err := client.New(client.Config{Addresses: []string{"unix:node"}, DialSocket: n.DialSocket})
	clustertest.Must(t, err)
	defer socket.Close()
	pin := []byte("12345678")
	for name, err := range map[string]error{
		"enter SO-PIN": clustertest.ErrOf(socket.SecretSOPIN(ctx, pin)),
		"enter PIN":    clustertest.ErrOf(socket.SecretPIN(ctx, pin)),
		"change PIN":   clustertest.ErrOf(socket.DevicePINChange(ctx, pin, pin)),
		"unblock PIN":  clustertest.ErrOf(socket.DevicePINUnblock(ctx, pin, pin)),
	} {
		if !errors.Is(err, &api.Error{Code: api.CodeSealed}) {
			t.Errorf("%s: got %v, want the code %s", name, err, api.CodeSealed)
		}
	}
}
