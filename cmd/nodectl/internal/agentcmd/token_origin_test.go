package agentcmd

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheTokenOriginIsLookedUpUntilANodeResponds(t *testing.T) {
	for origin, want := range map[string]string{"": "file", "first": "first"} {
		synctest.Test(t, func(t *testing.T) {
			lookups := 0
			o := &tokenOrigin{fileID: "file", id: "file", whoAmI: func(ctx context.Context) (api.Identity, error) {
				if lookups++; lookups == 1 {
					<-ctx.Done()
					return api.Identity{}, ctx.Err()
				}
				if lookups == 2 {
					return api.Identity{Rebuilding: true}, nil
				}
				return api.Identity{ClusterOrigin: origin}, nil
			}}
			expect := func(id string, delay time.Duration) {
				t.Helper()
				start := time.Now()
				if got := o.clusterID(); got != id || time.Since(start) != delay {
					t.Errorf("got %q after %v, want %q after %v", got, time.Since(start), id, delay)
				}
			}
			expect("file", originWaitTimeout)
			expect("file", 0)
			virtualtime.Sleep(originLookupTimeout)
			expect("file", 0)
			expect(want, 0)
			expect(want, 0)
			if lookups != 3 {
				t.Errorf("%d lookups, want 3", lookups)
			}
		})
	}
}

func TestTheTokenOriginFollowsTheClusterFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var identity api.Identity
		o := &tokenOrigin{whoAmI: func(context.Context) (api.Identity, error) { return identity, nil }}
		for _, step := range []struct {
			file     string
			identity api.Identity
			want     string
		}{
			{"first", api.Identity{}, "first"},
			{"rebuilt", api.Identity{Rebuilding: true}, "first"},
			{"rebuilt", api.Identity{ClusterOrigin: "first"}, "first"},
			{"unrelated", api.Identity{}, "unrelated"},
		} {
			identity = step.identity
			o.setCluster(step.file)
			if got := o.clusterID(); got != step.want {
				t.Errorf("%+v: got %q", step, got)
			}
		}
	})
}
