package api_test

import (
	"cmp"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRequestsWithItems(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		key := clustertest.MakeKey(t, c.Leader(), "k")
		sign := func(q api.SignRequest) (api.SignResponse, error) {
			q.Key, q.Hash = cmp.Or(q.Key, "k"), api.SHA256
			return c.Client().KeySign(t.Context(), q)
		}
		good, short := api.Item{Input: clustertest.Digest[:]}, api.Item{Input: []byte("short")}
		got, err := sign(api.SignRequest{Items: []api.Item{short, good, short, good}})
		if err != nil || got.Version != 1 || len(got.Results) != 4 || got.Results[0].Error == nil || got.Results[2].Error == nil {
			t.Fatalf("with wrong items: %+v, %v", got, err)
		}
		clustertest.Verify(t, key.Public(), got.Results[3].Output)
		got, err = sign(api.SignRequest{Key: "none", Items: []api.Item{good, good}})
		if err != nil || len(got.Results) != 1 || got.Results[0].Error.Code != api.CodeNotFound {
			t.Errorf("without a key: %+v, %v", got, err)
		}
		clustertest.MakeKey(t, c.Leader(), "ruled")
		rule, err := clustertest.OpenKeyRule(t.Context(), c.Leader().Node, "ruled", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(rule.ID, 1)
		for name, q := range map[string]api.SignRequest{
			"too many":        {Items: slices.Repeat([]api.Item{good}, api.MaxInputs+1)},
			"also inputs":     {Items: []api.Item{good}, Inputs: [][]byte{good.Input}},
			"additional data": {Items: []api.Item{{Input: good.Input, Additional: []byte("x")}}},
			"approvals":       {Items: []api.Item{good}, Key: "ruled"},
		} {
			if _, err := sign(q); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}
