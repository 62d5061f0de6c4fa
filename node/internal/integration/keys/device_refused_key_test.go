package keys_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A device that has refused a key is no home of it, whatever its type and wrapping say.
func TestARefusedKeyHasOneHomeLess(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{})
		m, other := f.Members[0], f.Members[1]
		f.Create(m, "good", hsm.ECDSAP521)
		f.Eventually("the other device has the first key", func() bool { return other.RestoreProgress().Done == 1 })
		other.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Times: -1, Err: &hsm.Error{Op: "unwrap", Device: "picky", Err: hsm.ErrBadBlob}})
		f.Create(m, "refused", hsm.ECDSAP521)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		homes := func(at *nodetest.Member, name string) []string {
			return clustertest.Decode[api.Key](t, b.Get(at, "/v1/key?key="+name)).Versions[0].Homes
		}
		for _, at := range f.Members {
			f.Eventually("it has one home at "+at.Name, func() bool { return slices.Equal(homes(at, "refused"), []string{m.Name}) })
			if got := homes(at, "good"); len(got) != 2 {
				t.Errorf("the other key's homes are %q", got)
			}
			f.Eventually("the status counts it", func() bool { return clustertest.Decode[api.Status](t, b.Get(at, "/v1/status")).Keys.OneHome == 1 })
		}
		other.Device.Heal()
		virtualtime.Sleep(time.Minute) // a key that could not be loaded is left alone for this long
		f.Eventually("it is loaded after all", func() bool { return len(homes(m, "refused")) == 2 })
	})
}
