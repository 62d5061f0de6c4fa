package api_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// As JSON, these labels are six times as long.
func TestAPageEndsAtItsBytes(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		client, labels := clustertest.Dial(c, c.Operators[0], c.Members[0]), map[string]string{}
		for i := range fsm.MaxLabels {
			labels[fmt.Sprint(i)] = strings.Repeat("&", fsm.MaxLabelValueLen)
		}
		const keys = 100
		for i := range keys {
			_, err := client.CreateKey(t.Context(), api.KeyCreateRequest{Name: fmt.Sprintf("k%03d", i), Type: "aes-128", Labels: labels})
			clustertest.Must(t, err)
		}
		body := clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(c.Members[0], "/v1/keys?limit=1000").Body
		if len(body) > api.MaxPageBytes+1000 || len(body) < api.MaxPageBytes*9/10 {
			t.Errorf("the page has %d bytes", len(body))
		}
		listed := 0
		for key, err := range client.Keys(t.Context(), api.KeyListQuery{Limit: api.MaxPage}) {
			if err != nil || key.Name != fmt.Sprintf("k%03d", listed) {
				t.Fatalf("key %d is %q: %v", listed, key.Name, err)
			}
			listed++
		}
		if listed != keys {
			t.Errorf("%d keys are listed", listed)
		}
	})
}
