package api_test

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

func TestExplain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := nodetest.Start(t, 1).Members[0]
		_, err := n.Client().KeyShow(t.Context(), api.KeyQuery{Key: "none"})
		var said *api.Error
		if !errors.Is(err, node.ErrNotFound) || !errors.As(err, &said) || said.Code != api.CodeNotFound {
			t.Errorf("%v is explained as %+v", err, said)
		}
		starting := fmt.Errorf("open: %w", local.FromWireError(&transport.RemoteError{Code: transport.CodeNotMember}))
		if !errors.As(clustertest.APIOf(n.Node).ToAPIError(starting), &said) || said.Code != api.CodeUnavailable {
			t.Errorf("a member that does not know this one yet: %+v", said)
		}
		if !errors.As(clustertest.APIOf(n.Node).ToAPIError(device.ErrNotReported), &said) || said.Code != api.CodeNoQuorum {
			t.Errorf("a state that lacks the device: %+v", said)
		}
	})
}
