package runtime

// stallCounts has, by the hash of a call stack, how often that was sampled in a period. Races on it do no harm.
var stallCounts [1 << 14]struct{ period, count uint32 }

// Stall now and then stops the calling goroutine for up to 32 ms of real time, as a busy machine does. Other goroutines
// go on, but the clock of a synctest bubble does not. A call stack that is rare is more likely to stall, so that
// heartbeats do not get all stalls.
func Stall() {
	gp := getg()
	if cheaprandn(8) != 0 || gp != gp.m.curg || gp.m.locks != 0 || isSystemGoroutine(gp, false) {
		return
	}
	var stack [3]uintptr
	callers(1, stack[:])
	site := &stallCounts[(stack[1]*31+stack[2])%uintptr(len(stallCounts))]
	if period := uint32(nanotime() / 30e9); site.period != period {
		site.period, site.count = period, 0
	}
	if site.count++; cheaprandn(site.count) == 0 {
		notetsleepg(new(note), 500_000<<cheaprandn(7))
	}
}
