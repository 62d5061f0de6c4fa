package keycmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestADeletionUnderStaleClocksIsWarnedOf(t *testing.T) {
	const day = 24 * time.Hour
	now := time.Now()
	warningIfDueIn := func(d time.Duration) string {
		key := api.Key{Versions: []api.KeyVersion{{DeleteAt: new(now.Add(-40 * day))}, {DeleteAt: new(now.Add(d))}, {}}}
		return staleClockWarning(key, int64(7*day/time.Second), now)
	}
	if got := warningIfDueIn(7*day - time.Minute); got != "" {
		t.Errorf("with correct clocks: %s", got)
	}
	if got := warningIfDueIn(-23 * day); !strings.Contains(got, "30 days behind") {
		t.Errorf("with stale clocks: %q", got)
	}
}
