package wait

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestTicksFallOnWholeSeconds(t *testing.T) {
	const ms = time.Millisecond
	for _, test := range []struct{ from, period, want time.Duration }{
		{0, time.Second, time.Second},
		{999 * ms, time.Second, time.Second},
		{1300 * ms, time.Minute, 61 * time.Second},
		{100 * ms, 500 * ms, 500 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			time.Sleep(test.from)
			if got := (<-AfterAligned(test.period)).Sub(start); got != test.want {
				t.Errorf("from %v with a period of %v: at %v, want %v", test.from, test.period, got, test.want)
			}
		})
	}
}
