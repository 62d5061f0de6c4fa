package state

import (
	"math"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
)

func TestOnlyAQuorumShortensACountdown(t *testing.T) {
	left := func(millis int64) []SavedCountdown {
		return []SavedCountdown{{Deadline: 7, Index: 5, LeftMillis: millis}}
	}
	for name, row := range map[string]struct {
		lists [][]SavedCountdown
		want  int64
	}{
		"two members agree":      {[][]SavedCountdown{left(300), left(400)}, 400},
		"one member lies":        {[][]SavedCountdown{left(0), left(2000)}, 1000},
		"one member votes twice": {[][]SavedCountdown{slices.Concat(left(0), left(0))}, 1000},
		"an earlier deletion":    {[][]SavedCountdown{left(0), {{Deadline: 7, Index: 4}}}, 1000},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := &New(dkek.ClusterID{}).Countdowns
			c.Merge(1, left(1000))
			c.Merge(2, row.lists...)
			if got := c.Save(math.MaxInt); !slices.Equal(got, left(row.want)) {
				t.Errorf("%s: got %v, want %d ms", name, got, row.want)
			}
		})
	}
}
