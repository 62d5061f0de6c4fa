//go:build unix && !linux

package helper

import (
	"os"
	"syscall"
)

// sysProcAttr protect the child from the signals of its parent's terminal. The child ends
// when its connection is closed.
func sysProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// executable is the path of this program. If it is unknown, starting a helper fails with an error.
var executable, _ = os.Executable()

func closeInheritedFDs() {}
