package device

import (
	"math"
	"runtime"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// Metrics counts what the device does, for the metrics.
type Metrics interface {
	// ObserveOperation counts one operation on keys.
	ObserveOperation(operation string, failed bool, took time.Duration)
	// KeyOperationTotals returns how many uses of keys were done, random bytes included, and how long all uses
	// took together.
	KeyOperationTotals() (done float64, took time.Duration)
}

// Utilisation is how much the device has to do. Uses of keys include random bytes.
type Utilisation struct {
	Rate        float64 // uses a second
	Waiting     int     // uses that wait for the device
	InFlight    int     // uses in the device
	Concurrency int     // uses that it does at a time
	Capacity    float64 // uses a second that it can do, of the kinds that it did lately; 0: not known
}

// utilisationSample is what the device had done at a certain time.
type utilisationSample struct {
	at         time.Time
	operations float64
	busyTime   time.Duration
	queue      balance.Figures
}

// sampleWindow are the last two. So the older one is nearly always at least one interval old.
type sampleWindow struct {
	mu           sync.Mutex
	older, newer utilisationSample
}

func (d *Device) currentSample() utilisationSample {
	s := utilisationSample{at: time.Now(), queue: d.queue.Figures()}
	s.operations, s.busyTime = d.metrics.KeyOperationTotals()
	return s
}

// SampleUtilisation is called at regular intervals. Load is about the time since the last call but one.
func (d *Device) SampleUtilisation() {
	now := d.currentSample()
	d.samples.mu.Lock()
	defer d.samples.mu.Unlock()
	d.samples.older, d.samples.newer = d.samples.newer, now
}

// Utilisation returns how much the device has to do. A software device has no queue, and does as many uses
// at a time as there are processors. So InFlight is then an average, and the capacity is not known: the
// processors do other things too.
func (d *Device) Utilisation() Utilisation {
	now := d.currentSample()
	d.samples.mu.Lock()
	before := d.samples.older
	d.samples.mu.Unlock()
	lasted := max(now.at.Sub(before.at), time.Second)
	l := Utilisation{Rate: (now.operations - before.operations) / lasted.Seconds()}
	if !d.hardware.Load() {
		l.InFlight = int(math.Round(float64(now.busyTime-before.busyTime) / float64(lasted)))
		l.Concurrency = runtime.GOMAXPROCS(0)
		return l
	}
	l.Waiting, l.InFlight, l.Concurrency = now.queue.Waiting, now.queue.Inside, now.queue.Width
	if took := now.queue.Took - before.queue.Took; took > 0 {
		l.Capacity = float64(l.Concurrency) * float64(now.queue.Done-before.queue.Done) / took.Seconds()
	}
	return l
}
