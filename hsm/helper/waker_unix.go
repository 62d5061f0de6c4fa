//go:build unix

package helper

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// waker uses a pipe to interrupt a goroutine that is blocked in the kernel, waiting for data from a socket. Without
// it, the wait would end only when the socket has data or is closed.
type waker struct {
	socket, pipeRead, pipeWrite syscall.RawConn
	files                       [2]*os.File // both ends of the non-blocking pipe
}

func newWaker(socket endpoint) (*waker, error) {
	pipeRead, pipeWrite, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	b := &waker{files: [2]*os.File{pipeRead, pipeWrite}}
	for _, c := range []struct {
		raw *syscall.RawConn
		of  *os.File
	}{{&b.socket, socket.File}, {&b.pipeRead, pipeRead}, {&b.pipeWrite, pipeWrite}} {
		if *c.raw, err = c.of.SyscallConn(); err != nil {
			b.close()
			return nil, err
		}
	}
	return b, nil
}

func (b *waker) close() {
	for _, f := range b.files {
		f.Close()
	}
}

// wake interrupts the current call of wait. If there is none, the next call returns immediately.
func (b *waker) wake() {
	_ = b.pipeWrite.Control(func(fd uintptr) { _, _ = unix.Write(int(fd), []byte{0}) })
}

// wait blocks until the socket has data or is closed, or until wake is called. It returns true if it was woken and
// the socket is not ready.
func (b *waker) wait() (woken bool) {
	_ = b.socket.Control(func(socket uintptr) {
		_ = b.pipeRead.Control(func(pipe uintptr) {
			woken = pollSocketAndPipe(int32(socket), int32(pipe))
		})
	})
	return woken
}

func pollSocketAndPipe(socket, pipe int32) (woken bool) {
	fds := [2]unix.PollFd{{Fd: socket, Events: unix.POLLIN}, {Fd: pipe, Events: unix.POLLIN}}
	for {
		if _, err := unix.Poll(fds[:], -1); err == unix.EINTR {
			continue
		}
		if fds[0].Revents != 0 || fds[1].Revents == 0 {
			return false
		}
		var discard [64]byte
		_, _ = unix.Read(int(pipe), discard[:])
		return true
	}
}
