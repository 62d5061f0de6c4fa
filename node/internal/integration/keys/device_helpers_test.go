package keys_test

import (
	"context"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

func logIn(ctx context.Context, n *node.Node) error { return clustertest.DeviceOf(n).Login(ctx) }

// listAnew lists the device again, as after an operation with an unknown outcome.
func listAnew(ctx context.Context, n *node.Node) error {
	return device.ListAnewForTest(ctx, clustertest.DeviceOf(n))
}
