//go:build !linux

package secret

// disableEcho does nothing here: echo is off while a line is read, but on between two lines.
func disableEcho(int) (restore func()) { return func() {} }
