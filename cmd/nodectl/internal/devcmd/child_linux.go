package devcmd

import "syscall"

// ChildAttributes returns attributes that start a child in its own process group, and send it SIGTERM
// if its parent dies.
func ChildAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
}
