//go:build unix

package helper

import (
	"errors"
	"io"
	"os"
	"syscall"
)

// endpoint is one end of a socket in blocking mode. A thread that blocks in the kernel wakes faster than one that
// waits for the runtime's poller, which saves a quarter of a call's latency.
type endpoint struct{ *os.File }

// Close shuts the socket down, which interrupts blocked reads and writes, and then closes it.
func (e endpoint) Close() error {
	if raw, err := e.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RDWR) })
	}
	return e.File.Close()
}

// socketPair returns two connected sockets: ours for this process, and theirs to pass to the helper process. It marks
// them close-on-exec while holding ForkLock, so that no unrelated child process inherits them.
func socketPair() (ours endpoint, theirs *os.File, err error) {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	pair, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
	if err != nil {
		return endpoint{}, nil, os.NewSyscallError("socketpair", err)
	}
	for _, fd := range pair {
		syscall.CloseOnExec(fd)
	}
	return endpoint{os.NewFile(uintptr(pair[0]), "helper")}, os.NewFile(uintptr(pair[1]), "parent"), nil
}

// sendFD sends a descriptor to the process at the other end. A stream socket cannot carry a descriptor without data,
// so one dummy byte is sent too.
func sendFD(control endpoint, file *os.File) error {
	to, err := control.SyscallConn()
	if err != nil {
		return err
	}
	rawFile, err := file.SyscallConn()
	if err != nil {
		return err
	}
	var sendErr error
	fileErr := rawFile.Control(func(fd uintptr) {
		err = to.Control(func(socket uintptr) {
			sendErr = syscall.Sendmsg(int(socket), []byte{0}, syscall.UnixRights(int(fd)), nil, 0)
		})
	})
	return errors.Join(fileErr, err, sendErr)
}

// receiveFD waits for a descriptor that the process at the other end sends with [sendFD]. The helper uses it to accept
// a new [lane], a socket that carries calls. It returns io.EOF if the other end has been closed.
func receiveFD(control endpoint) (*os.File, error) {
	from, err := control.SyscallConn()
	if err != nil {
		return nil, err
	}
	rights := make([]byte, syscall.CmsgSpace(4)) // space for one 4-byte descriptor (SCM_RIGHTS)
	var n, rightsLen int
	recvErr := error(syscall.EINTR) // makes the retry loop run at least once
	err = from.Control(func(socket uintptr) {
		for recvErr == syscall.EINTR {
			n, rightsLen, _, _, recvErr = syscall.Recvmsg(int(socket), make([]byte, 1), rights, 0)
		}
	})
	if err = errors.Join(err, recvErr); err != nil {
		return nil, err
	}
	if n == 0 {
		return nil, io.EOF
	}
	messages, err := syscall.ParseSocketControlMessage(rights[:rightsLen])
	if err != nil || len(messages) != 1 {
		return nil, errors.New("internal error: expected one file descriptor from the parent process")
	}
	descriptors, err := syscall.ParseUnixRights(&messages[0])
	if err != nil || len(descriptors) != 1 {
		return nil, errors.New("internal error: expected one file descriptor from the parent process")
	}
	syscall.CloseOnExec(descriptors[0])
	return os.NewFile(uintptr(descriptors[0]), "lane"), nil
}
