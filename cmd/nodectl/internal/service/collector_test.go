package service

import "testing"

func TestOnlyBusyProcessesKeepGarbage(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		percent      int
		cycles, live uint64
		want         int
	}{
		{100, 0, 8 * mib, 100},
		{100, busyCycles - 1, 8 * mib, 100},
		{100, busyCycles, 8 * mib, 400},
		{400, 1, 8 * mib, 400},
		{400, 1, 12 * mib, 200},
		{400, 0, 8 * mib, 400},
		{100, 50, 0, 3200},
		{100, busyCycles, 100 * mib, 100},
		{100, busyCycles, 500 * mib, 100},
	} {
		got := gcTuner{percent: c.percent}
		if got.update(c.cycles, 0, c.live); got.percent != c.want {
			t.Errorf("%+v: %d", c, got.percent)
		}
	}
}

func TestOnlyACalmProcessWithManyKeysSavesMemory(t *testing.T) {
	c := gcTuner{percent: 400}
	for _, step := range []struct {
		seconds         int
		allocated, live uint64
		want            int
	}{
		{busySeconds - 1, 0, busyGarbage / 4, 400},
		{1, 0, busyGarbage / 4, defaultPercent},
		{idleSeconds, 0, largeHeap - 1, defaultPercent},
		{1, idleBytes - 1, largeHeap, idlePercent},
		{1, idleBytes, largeHeap, defaultPercent},
		{idleSeconds - 1, 0, largeHeap, defaultPercent},
		{1, 0, largeHeap, idlePercent},
	} {
		for range step.seconds {
			c.update(0, step.allocated, step.live)
		}
		if c.percent != step.want {
			t.Errorf("%+v: %d", step, c.percent)
		}
	}
}
