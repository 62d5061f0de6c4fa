package main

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
		{400, 0, 8 * mib, 100},
		{100, 50, 0, 3200},
		{100, busyCycles, 100 * mib, 100},
		{100, busyCycles, 500 * mib, largePercent},
		{largePercent, 1, 8 * mib, 100},
	} {
		if got := collectorPercent(c.percent, c.cycles, c.live); got != c.want {
			t.Errorf("%+v: %d", c, got)
		}
	}
}
