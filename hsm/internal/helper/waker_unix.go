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
	w := &waker{files: [2]*os.File{pipeRead, pipeWrite}}
	var conns [3]syscall.RawConn
	for i, file := range []*os.File{socket.File, pipeRead, pipeWrite} {
		if conns[i], err = file.SyscallConn(); err != nil {
			w.close()
			return nil, err
		}
	}
	w.socket, w.pipeRead, w.pipeWrite = conns[0], conns[1], conns[2]
	return w, nil
}

func (w *waker) close() {
	for _, f := range w.files {
		f.Close()
	}
}

// wake interrupts the current call of wait. If there is none, the next call returns immediately.
func (w *waker) wake() {
	_ = w.pipeWrite.Control(func(fd uintptr) { _, _ = unix.Write(int(fd), []byte{0}) })
}

// wait blocks until the socket has data or is closed, or until wake is called. It returns true if it was woken and
// the socket is not ready.
func (w *waker) wait() (woken bool) {
	// Control fails only if the file is closed, which the caller's next read of the socket reports.
	_ = w.socket.Control(func(socket uintptr) {
		_ = w.pipeRead.Control(func(pipe uintptr) {
			woken = pollSocketAndPipe(int32(socket), int32(pipe))
		})
	})
	return woken
}

// pollSocketAndPipe implements wait. If only the pipe is ready, it consumes the wake-ups in the pipe.
func pollSocketAndPipe(socket, pipe int32) (woken bool) {
	fds := [2]unix.PollFd{{Fd: socket, Events: unix.POLLIN}, {Fd: pipe, Events: unix.POLLIN}}
	for {
		if _, err := unix.Poll(fds[:], -1); err == unix.EINTR { // -1 means no timeout
			continue
		}
		if socketReady, pipeReady := fds[0].Revents != 0, fds[1].Revents != 0; socketReady || !pipeReady {
			return false
		}
		var discard [64]byte
		_, _ = unix.Read(int(pipe), discard[:])
		return true
	}
}
