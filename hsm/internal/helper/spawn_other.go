//go:build unix && !linux

package helper

import (
	"os"
	"syscall"
)

// sysProcAttr shields the child from the terminal's signals by giving it a separate process group. If the parent dies,
// the child exits because its control socket is closed.
func sysProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// executable is the path of this program. If it is unknown, starting a helper fails with an error.
var executable, _ = os.Executable()

func closeInheritedFDs() {}
