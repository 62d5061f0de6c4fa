package api_test

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func verifyDownload(r io.Reader) error {
	_, err := fsm.VerifyBackup(r)
	return err
}

func TestAFetcherHasNoOtherRoute(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		allowed := []string{
			api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.ClusterSuccessions, // open to anyone
			api.WhoAmI, api.ClusterShow, api.ClusterBackup, api.ClusterBackupCheck, api.ClusterBackupConfirm,
			api.OperatorChain,
		}
		browser := clustertest.NewBrowser(t, f.Cluster, f.AddFetcher().Key)
		for _, route := range api.Routes() {
			reply := browser.Send(f.Members[0], route.Method, route.Path, strings.Repeat("1", 32), nil)
			if forbidden := reply.APIError().Code == api.CodeForbidden; forbidden == slices.Contains(allowed, route.Name) {
				t.Errorf("%s: %d %.200s", route.Name, reply.Status, reply.Body)
			}
		}
		if err := f.Cluster.Client().ClusterBackup(t.Context(), verifyDownload); !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
			t.Errorf("a backup for a user with all verbs: %v", err)
		}
	})
}

func TestAFetcherIsRateLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		fetcher := clustertest.Dial(f.Cluster, f.AddFetcher(), f.Members[0])
		for _, allowed := range []int{3, 1} {
			for range allowed {
				clustertest.Must(t, fetcher.ClusterBackup(t.Context(), verifyDownload))
			}
			if err := fetcher.ClusterBackup(t.Context(), verifyDownload); !errors.Is(err, &api.Error{Code: api.CodeUnavailable}) {
				t.Fatalf("after %d downloads: %v", allowed, err)
			}
			clustertest.Backup(t, f.Cluster) // operators are not affected
			virtualtime.Sleep(15 * time.Second)
		}
	})
}

func TestAFetcherSurvivesARestore(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		key := f.AddFetcher()
		backup := clustertest.Backup(t, f.Cluster)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		fetcher := clustertest.Dial(f.Cluster, key, f.Members[0])
		f.Eventually("the fetcher gets a backup", func() bool { return fetcher.ClusterBackup(t.Context(), verifyDownload) == nil })
	})
}
