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

// Plug puts a card into the n-th reader, counted from 0, and waits until pcscd has it. The card
// stays there until ctx ends or pull is called, even if pcscd is restarted. pull waits until
// the card is out, and pcscd notices that within half a second. If the card is executing a
// command, it finishes the command, but its answer is lost. A card of an earlier Plug must be
// pulled first.
func (r *Rig) Plug(ctx context.Context, n int, card applet.Chip) (pull func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	if r.used[n] {
		if err := r.knock(ctx, port(n)); err != nil {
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
	watched := &watched{Chip: card, up: make(chan struct{})}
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
	case <-watched.up:
		return pull, nil
	case <-ctx.Done():
		pull()
		return nil, ctx.Err()
	case <-time.After(timeout):
		pull()
		return nil, fmt.Errorf("pcsctest: pcscd does not see the card in reader %d", n)
	}
}

// watched reports when pcscd has a card. That is when pcscd has given the card power, has read
// its answer to reset, and has read it again to check that the card is still there.
type watched struct {
	applet.Chip
	powered atomic.Bool
	asked   atomic.Int32
	once    sync.Once
	up      chan struct{} // closed when pcscd has the card
}

// Powered is called by applet.Serve. A new card may first get the command that was to switch the former card off.
func (w *watched) Powered(on bool) {
	if on {
		w.powered.Store(true)
	}
	w.asked.Store(0)
}

func (w *watched) ATR() []byte {
	if w.powered.Load() && w.asked.Add(1) == 2 {
		w.once.Do(func() { close(w.up) })
	}
	return w.Chip.ATR()
}

// knock makes pcscd see an empty reader. pcscd checks a reader every 400 ms. If a card was
// pulled while a program used it, and was put back before the next check, pcscd's state is
// wrong until the card is pulled again. So knock connects without a card, waits for the check,
// and disconnects.
func (r *Rig) knock(ctx context.Context, port int) error {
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
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return nil, fmt.Errorf("pcsctest: %w", err)
	}
	defer home.Close()
	there, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", r.holder.Process.Pid))
	if err != nil {
		return nil, fmt.Errorf("pcsctest: %w", err)
	}
	defer there.Close()
	if err := unix.Setns(int(there.Fd()), unix.CLONE_NEWNET); err != nil {
		return nil, fmt.Errorf("pcsctest: setns: %w", err)
	}
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if back := unix.Setns(int(home.Fd()), unix.CLONE_NEWNET); back != nil {
		panic("pcsctest: this thread is in the wrong network: " + back.Error())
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
