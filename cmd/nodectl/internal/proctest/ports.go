package proctest

import (
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"
)

// FreeAddress finds a port that is still free when a node comes back to it. So the port is
// above those that Linux gives to outgoing connections, and in a range that no other test
// program uses: each program listens on the first port of its ranges.
func FreeAddress(t testing.TB) string {
	ports.Lock()
	defer ports.Unlock()
	for tries := 0; tries < (lastPort-firstPort)/portRange; {
		if ports.next%portRange != 0 {
			address := fmt.Sprintf("127.0.0.1:%d", ports.next)
			ports.next++
			if isFree(address) {
				return address
			}
			continue
		}
		tries++
		ports.next = firstPort + rand.IntN((lastPort-firstPort)/portRange)*portRange
		if listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", ports.next)); err == nil {
			ports.held = append(ports.held, listener)
			ports.next++
		}
	}
	t.Fatal("no free port")
	return ""
}

// Tests have other ports than nodectl dev, which takes any free one, also in a range that a test has reserved.
const firstPort, lastPort = 61000, 65500

// portRange is how many ports a test program reserves at a time.
const portRange = 50

// ports are the ports of this test program.
var ports struct {
	sync.Mutex
	next int            // next port to try; a multiple of portRange means that a new range is needed
	held []net.Listener // never closed
}

// isFree listens at an address for a moment. No process is started meanwhile, which would inherit
// the socket and keep the port for a moment longer.
func isFree(address string) bool {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	listener, err := net.Listen("tcp", address)
	return err == nil && listener.Close() == nil
}
