package keys_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestABatchNeedsNoTrace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.AES256)
		caller := clustertest.Self(m.Node)
		batch := keys.Batch{
			Operation: keys.Operation{Key: "k", Verb: fsm.MAC},
			Items:     []api.Item{{Input: []byte("first")}, {Input: []byte("second")}},
		}
		for _, trace := range []*keys.RouteTrace{nil, {}} {
			results, err := clustertest.KeysOf(m.Node).PerformBatch(t.Context(), caller, batch, trace)
			if err != nil || len(results) != 2 || results[1].Err != nil {
				t.Errorf("PerformBatch with trace %v = %+v, %v", trace, results, err)
			}
		}
	})
}
