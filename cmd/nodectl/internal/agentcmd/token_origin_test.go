package agentcmd

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheTokenOriginIsLookedUpUntilANodeResponds(t *testing.T) {
	for origin, want := range map[string]string{"": "file", "first": "first"} {
		synctest.Test(t, func(t *testing.T) {
			lookups := 0
			o := &tokenOrigin{id: "file", whoAmI: func(ctx context.Context) (api.Identity, error) {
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
