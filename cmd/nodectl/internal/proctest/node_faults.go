package proctest

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// lieFile holds the name of the node's lie: see node/internal/ceremony/faults.go.
func (n *Node) lieFile() string { return filepath.Join(n.Dir, "lie") }

// FailpointFile holds the point at which the node sends itself a signal: see Order.
func (n *Node) FailpointFile() string { return filepath.Join(n.Dir, "crash") }

// TornFile holds the write that is to fail: see internal/system/atomicfile/file_faults.go.
func (n *Node) TornFile() string { return n.Dir + ".torn" }

// ClockFile holds the number of seconds by which the node's clock is wrong.
func (n *Node) ClockFile() string { return n.Dir + ".clock" }

// SignalAt makes the node send itself a signal when it reaches a point for the count'th time from
// now on: see node/faults.go.
func (n *Node) SignalAt(count int, signal syscall.Signal, point string) {
	n.T.Helper()
	if err := secret.WriteFile(n.FailpointFile(), fmt.Appendf(nil, "%d %d %s", count, signal, point)); err != nil {
		n.T.Fatal(err)
	}
}

// DieAt makes the node kill itself when it reaches a point.
func (n *Node) DieAt(point string) { n.SignalAt(1, syscall.SIGKILL, point) }

// AwaitDeath waits until the node has killed itself as ordered.
func (n *Node) AwaitDeath() {
	n.T.Helper()
	select {
	case <-n.Exited:
	case <-time.After(SettleTime):
		order, _ := os.ReadFile(n.FailpointFile())
		n.T.Fatalf("%s does not obey: %s", n.Name, order)
	}
	status := n.State.Sys().(syscall.WaitStatus)
	if _, err := os.Stat(n.FailpointFile()); !errors.Is(err, os.ErrNotExist) || status.Signal() != syscall.SIGKILL {
		n.T.Fatalf("%s did not end as it was told to: %v", n.Name, n.State)
	}
}

// Lie makes the node tell this lie from now on. "" ends that.
func (n *Node) Lie(lie string) {
	n.T.Helper()
	err := os.Remove(n.lieFile())
	if lie != "" {
		err = os.WriteFile(n.lieFile(), []byte(lie), 0o600)
	}
	if err != nil && !os.IsNotExist(err) {
		n.T.Fatal(err)
	}
}
