package helper

import "runtime"

// yielder makes a goroutine yield its processor every 32 calls. A goroutine that only
// waits in the kernel and calls C looks busy to the runtime. From the tenth millisecond
// on, the runtime takes the processor from it at every system call, and looks for more
// such goroutines every 20 µs, which costs a tenth of a call.
type yielder uint8

func (y *yielder) maybeYield(force bool) {
	if *y++; force || *y%32 == 0 {
		runtime.Gosched()
	}
}
