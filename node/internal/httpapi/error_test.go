package httpapi_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestExplain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := nodetest.Start(t, 1).Members[0]
		_, err := n.ShowKey(t.Context(), "none")
		var said *api.Error
		if !errors.Is(err, node.ErrNotFound) || !errors.As(n.Explain(err), &said) || said.Code != api.CodeNotFound {
			t.Errorf("%v is explained as %+v", err, said)
		}
		if err := n.Explain(nil); err != nil {
			t.Errorf("no error is explained as %v", err)
		}
	})
}
