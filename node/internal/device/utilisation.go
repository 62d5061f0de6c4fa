package device

import (
	"math"
	"runtime"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// Counts counts what the device does, for the metrics.
type Counts interface {
	// Operated counts one operation on keys.
	Operated(operation string, failed bool, took time.Duration)
	// Uses returns how many uses of keys were done, random bytes included, and how long all uses
	// took together.
	Uses() (done float64, took time.Duration)
}

// Load is how much the device has to do. Uses of keys include random bytes.
type Load struct {
	Rate     float64 // uses a second
	Waiting  int     // uses that wait for the device
	UnderWay int     // uses in the device
	AtOnce   int     // uses that it does at a time
	Capacity float64 // uses a second that it can do, of the kinds that it did lately; 0: not known
}

// sample is what the device had done at a certain time.
type sample struct {
	at    time.Time
	done  float64
	took  time.Duration
	queue balance.Figures
}

// samples are the last two. So the older one is nearly always at least one interval old.
type samples struct {
	mu           sync.Mutex
	older, newer sample
}

func (d *Device) sample() sample {
	s := sample{at: time.Now(), queue: d.queue.Figures()}
	s.done, s.took = d.counts.Uses()
	return s
}

// Sample is called at regular intervals. Load is about the time since the last call but one.
func (d *Device) Sample() {
	now := d.sample()
	d.samples.mu.Lock()
	defer d.samples.mu.Unlock()
	d.samples.older, d.samples.newer = d.samples.newer, now
}

// Load returns how much the device has to do. A software device has no queue, and does as many uses
// at a time as there are processors. So UnderWay is then an average, and the capacity is not known: the
// processors do other things too.
func (d *Device) Load() Load {
	now := d.sample()
	d.samples.mu.Lock()
	before := d.samples.older
	d.samples.mu.Unlock()
	lasted := max(now.at.Sub(before.at), time.Second)
	l := Load{Rate: (now.done - before.done) / lasted.Seconds()}
	if !d.hardware.Load() {
		l.UnderWay = int(math.Round(float64(now.took-before.took) / float64(lasted)))
		l.AtOnce = runtime.GOMAXPROCS(0)
		return l
	}
	l.Waiting, l.UnderWay, l.AtOnce = now.queue.Waiting, now.queue.Inside, now.queue.Width
	if took := now.queue.Took - before.queue.Took; took > 0 {
		l.Capacity = float64(l.AtOnce) * float64(now.queue.Done-before.queue.Done) / took.Seconds()
	}
	return l
}
