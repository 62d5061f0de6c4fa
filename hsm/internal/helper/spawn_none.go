//go:build !unix

package helper

import (
	"errors"
	"os"
	"syscall"
)

// Helper processes run only on Unix systems. These stubs let the package compile elsewhere.

func sysProcAttr() *syscall.SysProcAttr { return nil }

// executable is the path of this program. If it is unknown, starting a helper fails with an error.
var executable, _ = os.Executable()

func closeInheritedFDs() {}

type endpoint struct{ *os.File }

func socketPair() (ours endpoint, theirs *os.File, err error) {
	return endpoint{}, nil, errors.New("helper processes require a Unix system")
}

func sendFD(endpoint, *os.File) error { return errors.ErrUnsupported }

func receiveFD(endpoint) (*os.File, error) { return nil, errors.ErrUnsupported }
