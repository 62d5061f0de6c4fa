package keys_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A key is rotated beyond 1,000 versions if old ones are deleted, as the warning and the refusal say.
func TestAKeyIsRotatedForEver(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.Ed25519)
		rotate := func() error {
			_, err := clustertest.KeysOf(m.Node).Rotate(t.Context(), clustertest.LocalOf(m.Node).SelfCaller(), "k", fsm.RequestID{})
			return err
		}
		for n := 2; n <= fsm.MaxVersionsPerKey; n++ {
			clustertest.Must(t, rotate())
			if n == 799 || n == 800 {
				if _, said := clustertest.StatusOn(f.Cluster, m, api.TopicLimit); strings.Contains(said, "k (800)") != (n == 800) {
					t.Errorf("with %d versions: %q", n, said)
				}
			}
		}
		if err := rotate(); !errors.Is(err, fsm.TooMany) || !strings.Contains(err.Error(), "delete an old one") {
			t.Fatal(err)
		}
		for n := 2; n <= 6; n++ {
			clustertest.Call(f.Cluster, m, api.KeyDelete, api.KeyDeleteRequest{Key: fmt.Sprint("k@", n), AfterSeconds: new(int64(0))}, &api.Key{})
		}
		virtualtime.Sleep(5 * time.Second)
		clustertest.Must(t, errors.Join(rotate(), rotate(), rotate()))
		m.Restart()
		f.AwaitDevice(m)
		f.CheckSign(m, "k@1003")
		for ref, second := range map[string]uint32{"k": 5, "k@3": 3} {
			var key api.Key
			clustertest.Call(f.Cluster, m, api.KeyShow, api.KeyQuery{Key: ref}, &key)
			if v := key.Versions; len(v) != fsm.MaxVersionsPerKey || key.Omitted != 3 || v[0].Number != 1 || v[1].Number != second || key.Newest != 1003 {
				t.Errorf("%s: %d versions and %d more, of which the second is %d", ref, len(v), key.Omitted, v[1].Number)
			}
		}
	})
}
