//go:build unix && !linux

package devcmd

import "syscall"

// ChildAttributes returns attributes that start a child in its own process group.
func ChildAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
