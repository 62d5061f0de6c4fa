package api_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Real nodes announce each change, so a program follows without a call of Refresh.
func TestAClientFollowsInMemoryAndWritesNoFile(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 3)
		list, err := cluster.Client().Refresh(t.Context())
		path := filepath.Join(t.TempDir(), "cluster.json")
		errWrite := (&client.ClusterFile{Format: client.ClusterFormat, Cluster: list}).Write(path)
		file, errRead := client.ReadClusterFile(path)
		if err := errors.Join(err, errWrite, errRead, os.Remove(path)); err != nil {
			t.Fatal(err)
		}
		config := file.Config(cluster.Operators[0].Key)
		config.Dial = cluster.Network.Host("127.0.1.99").Dial
		c := newClient(t, config)
		follows := func() {
			t.Helper()
			virtualtime.Sleep(5 * time.Second)
			var want api.Cluster
			_, errUse := c.Do(t.Context(), api.WhoAmI, nil, nil)
			_, errShow := c.Do(t.Context(), api.ClusterShow, nil, &want)
			virtualtime.Sleep(5 * time.Second)
			if pins := c.Pins(); errUse != nil || errShow != nil || !slices.Equal(pins.Confirmed(), want.Members) {
				t.Fatalf("the client has %+v, want %v: %v, %v", pins, want, errUse, errShow)
			}
		}
		for _, m := range cluster.Members { // members confirm with keys that their known keys have signed
			if _, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context()); err != nil {
				t.Fatal(err)
			}
			virtualtime.Sleep(time.Minute)
		}
		follows()
		cluster.Add()
		follows()
		if written, _ := os.ReadDir(filepath.Dir(path)); len(written) > 0 {
			t.Errorf("it wrote %v", written)
		}
	})
}

// newClient returns a client that is closed when the test ends.
func newClient(t *testing.T, config client.Config) *client.Client {
	t.Helper()
	c, err := client.New(config)
	clustertest.Must(t, err)
	t.Cleanup(c.Close)
	return c
}
