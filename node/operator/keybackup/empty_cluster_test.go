package keybackup_test

import (
	"context"
	"errors"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

func TestAnImportIntoAnEmptyClusterLooksUpNoKey(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		calls := map[string]int{}
		counted := func(ctx context.Context, route string, request, response any) error {
			calls[route]++
			return r.call(ctx, route, request, response)
		}
		report, err := r.run(counted, keybackup.Options{})
		if err != nil || report.Imported != 8 || calls[api.KeyImport] != 8 || calls[api.KeyShow] != 0 {
			t.Error(report, calls, err)
		}
	})
}

// The status reports no keys, although the cluster has all of a, the first version of b, and a different key c.
func TestAnImportFindsKeysThatTheStatusOmits(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		interrupted := func(ctx context.Context, route string, request, response any) error {
			if q, ok := request.(api.KeyImportRequest); ok && q.Name == "b" && q.Version == 2 {
				return io.EOF
			}
			return r.call(ctx, route, request, response)
		}
		if report, err := r.run(interrupted, keybackup.Options{}); !errors.Is(err, io.EOF) || report.Imported != 3 {
			t.Fatal(report, err)
		}
		_, err := r.Leader().CreateKey(t.Context(), node.KeySpec{Name: "c", Type: hsm.AES256})
		clustertest.Must(t, err)

		stale := func(ctx context.Context, route string, request, response any) error {
			err := r.call(ctx, route, request, response)
			if status, ok := response.(*api.Status); ok {
				status.Keys = api.KeyCounts{}
			}
			return err
		}
		report, err := r.run(stale, keybackup.Options{})
		if !errors.Is(err, &api.Error{Code: api.CodeExists}) || report.Here != 3 || report.Imported != 3 {
			t.Error(report, err)
		}
		if len(report.LeftOut) != 1 || report.LeftOut[0].Key != "c" {
			t.Errorf("left out: %v", report.LeftOut)
		}
		if c, _ := r.Leader().View().Key("c"); c.Newest != 1 {
			t.Errorf("the cluster's own key c has %d versions", c.Newest)
		}
	})
}
