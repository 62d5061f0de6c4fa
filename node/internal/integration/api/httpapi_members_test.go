package api_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A short prefix of an ID does not name a node, because it could be the name of another one:
// "b", which the caller does not know to be removed, is not the node whose ID begins with b.
func TestAMemberIsNotNamedByTooLittle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m, b := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		id := m.ID().String()
		for _, text := range []string{m.Name, "no", id, id[:api.ShortestID]} {
			if d := clustertest.Decode[api.DeviceDetails](t, b.Get(m, "/v1/device?node="+text)); d.Name != m.Name {
				t.Errorf("%s: %+v", text, d)
			}
		}
		for _, text := range []string{id[:1], id[:api.ShortestID-1], "node-00"} {
			clustertest.WantCode(t, b.Get(m, "/v1/device?node="+text), api.CodeNotFound)
		}
	})
}
