package helper

import "runtime"

// yielder makes a goroutine yield to the scheduler every 32 calls. To the runtime, a goroutine that only blocks in the
// kernel and calls C appears to be running continuously. After 10 ms, the runtime takes away its processor at every
// system call, and polls for more such goroutines every 20 µs. That adds a tenth to the cost of a call.
type yielder uint8

// maybeYield counts a call, and yields if that is due or force is set.
func (y *yielder) maybeYield(force bool) {
	*y++
	if force || *y%32 == 0 {
		runtime.Gosched()
	}
}
