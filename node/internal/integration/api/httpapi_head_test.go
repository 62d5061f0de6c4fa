package api_test

import (
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestEveryGETRouteAnswersHEAD(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Leader()
		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		if head := operator.Send(m, "HEAD", "/v1/cluster/backup", "", nil); head.Status != http.StatusOK {
			t.Errorf("HEAD of a backup: %d", head.Status)
		}
		if backup := clustertest.Decode[api.Status](t, operator.Get(m, "/v1/status")).Backup; backup != nil {
			t.Errorf("a backup that nobody got is the newest one: %+v", backup)
		}
		for _, b := range []*clustertest.Browser{operator, clustertest.NewBrowser(t, c, nil)} {
			for _, route := range api.Routes() {
				head, get := b.Send(m, "HEAD", route.Path, "", nil), b.Get(m, route.Path) // a route that changes something refuses both
				if head.Status != get.Status || head.Header.Get("Content-Type") != get.Header.Get("Content-Type") {
					t.Errorf("%s: HEAD gives %d %v, GET %d %v", route.Path, head.Status, head.Header, get.Status, get.Header)
				}
			}
		}
	})
}
