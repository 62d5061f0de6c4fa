//go:build linux

package pcsctest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/hsm/applet"
)

// Plug inserts a card into reader n, counted from 0, and waits until pcscd has detected it. The card stays inserted
// until ctx is done or pull is called, even if pcscd is restarted. Any previous card must be removed from the reader
// first.
//
// The pull function removes the card and waits until it has disconnected. pcscd detects the removal within half a
// second. If the card is executing a command, the command completes, but its response is lost.
func (r *Rig) Plug(ctx context.Context, n int, card applet.Chip) (pull func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	if r.used[n] {
		if err := r.resetReader(ctx, port(n)); err != nil {
			cancel()
			return nil, err
		}
	}
	r.used[n] = true
	conn, err := r.dial(ctx, port(n))
	if err != nil {
		cancel()
		return nil, err
	}
	watched := &watchedCard{Chip: card, detected: make(chan struct{})}
	var served sync.WaitGroup
	served.Go(func() {
		// A reader closes the connection when pcscd ends, and sometimes when an earlier card
		// was just pulled.
		for err := error(nil); err == nil; {
			_ = applet.Serve(ctx, conn, watched)
			if ctx.Err() != nil {
				return
			}
			watched.powered.Store(false)
			conn, err = r.dial(ctx, port(n))
		}
	})
	pull = func() {
		cancel()
		served.Wait()
	}
	select {
	case <-watched.detected:
		return pull, nil
	case <-ctx.Done():
		pull()
		return nil, ctx.Err()
	case <-time.After(timeout):
		pull()
		return nil, fmt.Errorf("pcsctest: pcscd does not see the card in reader %d", n)
	}
}

// watchedCard wraps a card and signals when pcscd has detected it: pcscd has powered the card on, has read its
// ATR (answer to reset), and has read the ATR again to check that the card is still present.
type watchedCard struct {
	applet.Chip
	powered  atomic.Bool
	atrReads atomic.Int32
	once     sync.Once
	detected chan struct{} // closed when pcscd has the card
}

// Powered is called by applet.Serve. A new card may first receive a power-off command meant for the previous card.
func (w *watchedCard) Powered(on bool) {
	if on {
		w.powered.Store(true)
	}
	w.atrReads.Store(0)
}

func (w *watchedCard) ATR() []byte {
	if w.powered.Load() && w.atrReads.Add(1) == 2 {
		w.once.Do(func() { close(w.detected) })
	}
	return w.Chip.ATR()
}

// resetReader makes pcscd detect an empty reader: it connects without a card, waits for pcscd's next poll, and
// disconnects. pcscd polls a reader every 400 ms. If a card in use were removed and reinserted between two polls,
// pcscd's state would be wrong until the card was removed again.
func (r *Rig) resetReader(ctx context.Context, port int) error {
	conn, err := r.dial(ctx, port)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetReadDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}
	if _, err := conn.Read(make([]byte, 3)); err != nil {
		return fmt.Errorf("pcsctest: pcscd does not look into the reader at port %d: %w", port, err)
	}
	return nil
}

// dial connects to a reader in the rig's network. The reader starts to listen soon after pcscd
// does.
func (r *Rig) dial(ctx context.Context, port int) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		conn, err := r.dialOnce(port)
		if err == nil || !errors.Is(err, unix.ECONNREFUSED) {
			return conn, err
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return nil, err
		}
	}
}

func (r *Rig) dialOnce(port int) (net.Conn, error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	originalNS, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return nil, fmt.Errorf("pcsctest: %w", err)
	}
	defer originalNS.Close()
	rigNS, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", r.holder.Process.Pid))
	if err != nil {
		return nil, fmt.Errorf("pcsctest: %w", err)
	}
	defer rigNS.Close()
	if err := unix.Setns(int(rigNS.Fd()), unix.CLONE_NEWNET); err != nil {
		return nil, fmt.Errorf("pcsctest: setns: %w", err)
	}
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if restoreErr := unix.Setns(int(originalNS.Fd()), unix.CLONE_NEWNET); restoreErr != nil {
		panic("pcsctest: this thread is in the wrong network: " + restoreErr.Error())
	}
	if err != nil {
		return nil, fmt.Errorf("pcsctest: socket: %w", err)
	}
	file := os.NewFile(uintptr(socket), "reader") // a socket stays in the network in which it was made
	defer file.Close()
	if err := unix.Connect(socket, &unix.SockaddrInet4{Port: port, Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		return nil, fmt.Errorf("pcsctest: reader at port %d: %w", port, err)
	}
	return net.FileConn(file)
}
