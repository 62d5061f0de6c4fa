package device

import (
	"math"
	"runtime"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// Metrics records the operations of a [Device].
type Metrics interface {
	// ObserveOperation records one call of the device, such as "sign" or "unwrap".
	ObserveOperation(operation string, failed bool, elapsed time.Duration)

	// KeyOperationTotals returns the number of key operations that have succeeded so far, and the
	// total time spent on key operations, including failed ones. Requests for random bytes count as
	// key operations.
	KeyOperationTotals() (succeeded float64, elapsed time.Duration)
}

// Utilisation describes how busy the device is with key operations, which include requests for
// random bytes.
type Utilisation struct {
	Rate        float64 // successful operations per second
	Waiting     int     // operations that are queued for the device
	InFlight    int     // operations that the device is performing
	Concurrency int     // operations that the device can perform at the same time

	// Capacity estimates the highest possible Rate for the recent mix of operations. It is 0 if
	// there is no estimate.
	Capacity float64
}

// A utilisationSample is a snapshot of the device's counters. Rates are computed from the
// difference between two samples.
type utilisationSample struct {
	at         time.Time
	operations float64       // successful key operations so far
	busyTime   time.Duration // total duration of the key operations so far
	queue      balance.Stats // statistics of the queue in front of a hardware device
}

// A sampleWindow holds the last two samples. Rates are measured from the older one, so they span at
// least one sampling interval, except just after the node has started.
type sampleWindow struct {
	mu           sync.Mutex
	older, newer utilisationSample
}

func (d *Device) currentSample() utilisationSample {
	sample := utilisationSample{at: time.Now(), queue: d.queue.Stats()}
	sample.operations, sample.busyTime = d.metrics.KeyOperationTotals()
	return sample
}

// SampleUtilisation takes a sample for [Device.Utilisation]. It must be called at regular intervals.
func (d *Device) SampleUtilisation() {
	sample := d.currentSample()
	d.samples.mu.Lock()
	defer d.samples.mu.Unlock()
	d.samples.older, d.samples.newer = d.samples.newer, sample
}

// Utilisation returns how busy the device is. Rates and averages cover the time since the
// second-to-last call of SampleUtilisation.
//
// A software device has no queue, and performs one operation per processor. For such a device,
// InFlight is an average, and Capacity is 0 because the processors have other work too.
func (d *Device) Utilisation() Utilisation {
	end := d.currentSample()
	d.samples.mu.Lock()
	start := d.samples.older
	d.samples.mu.Unlock()

	window := max(end.at.Sub(start.at), time.Second) // a very short window would inflate the rates
	u := Utilisation{Rate: (end.operations - start.operations) / window.Seconds()}
	if !d.hardware.Load() {
		// The time spent on operations, divided by the time that has passed, is the average number in
		// flight.
		u.InFlight = int(math.Round(float64(end.busyTime-start.busyTime) / float64(window)))
		u.Concurrency = runtime.GOMAXPROCS(0)
		return u
	}

	u.Waiting, u.InFlight, u.Concurrency = end.queue.Waiting, end.queue.InFlight, end.queue.Concurrency
	// The capacity is the concurrency divided by the mean duration of an operation.
	if busyTime := end.queue.TotalDuration - start.queue.TotalDuration; busyTime > 0 {
		u.Capacity = float64(u.Concurrency) * float64(end.queue.Completed-start.queue.Completed) / busyTime.Seconds()
	}
	return u
}
